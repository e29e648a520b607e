//! Parses and prints points in time as people write them, in the local time zone.

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};
use std::fmt;
use std::str::FromStr;

/// A point in time, as Unix time in milliseconds. The printed form parses to the same value in any time zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Moment(pub(super) u64);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum MomentError {
    #[error(
        r#"expected a time such as "10m", "2 hours ago", "14:05", "yesterday 14:00" or "2026-12-28 14:05""#
    )]
    Unknown,
    #[error("this time is in the future")]
    Future,
    #[error("the clocks changed at this time; write the date, the time and an offset such as +01:00")]
    Ambiguous,
}

impl FromStr for Moment {
    type Err = MomentError;

    fn from_str(text: &str) -> Result<Self, MomentError> {
        let time = parse(text.trim(), &ZonedDateTime::now())?;
        Ok(Self(time.as_millisecond().try_into().unwrap_or(0)))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = Timestamp::from_millisecond(self.0.cast_signed()).unwrap_or(Timestamp::MAX);
        time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S%.3f%:z").fmt(f)
    }
}

fn parse(text: &str, now: &ZonedDateTime) -> Result<Timestamp, MomentError> {
    // A printed time may be in the future, if the cluster's clocks are ahead of the local clock.
    if let Ok(exact) = text.replace(" UTC", "Z").replace(" +", "+").replace(" -", "-").parse() {
        return Ok(exact);
    }
    if let Some(local) = text.strip_suffix(" UTC") {
        return parse(local, &now.with_time_zone(TimeZone::UTC));
    }
    if let Some(span) = parse_span(text) {
        return now.checked_sub(span.abs()).map(|time| time.timestamp()).map_err(|_| MomentError::Unknown);
    }

    let local = parse_local(&text.to_lowercase(), now.datetime()).ok_or(MomentError::Unknown)?;
    let time =
        now.time_zone().to_ambiguous_timestamp(local).unambiguous().map_err(|_| MomentError::Ambiguous)?;
    if time > now.timestamp() { Err(MomentError::Future) } else { Ok(time) }
}

fn parse_span(text: &str) -> Option<Span> {
    match text.split_once(' ') {
        _ if text.contains(':') => None, // jiff would read 14:05:00 as a span
        Some(("a" | "an", unit)) => format!("1 {unit}").parse().ok(),
        None if text == "now" => Some(Span::new()),
        _ => text.parse().ok(),
    }
}

fn parse_local(text: &str, now: DateTime) -> Option<DateTime> {
    let (day, time) = match text.rsplit_once(' ') {
        Some((time, day @ ("yesterday" | "today"))) => (day, time),
        _ => text.split_once(' ').unwrap_or((text, "")),
    };
    let date = match day {
        "yesterday" if time.is_empty() => return now.yesterday().ok(),
        "yesterday" => now.date().yesterday().ok()?,
        "today" => now.date(),
        _ if day.contains('-') && time.is_empty() => return day.parse().ok(),
        _ if day.contains('-') => day.parse().ok()?,
        _ => return Some(now.date().to_datetime(parse_time_of_day(text)?)),
    };
    Some(date.to_datetime(parse_time_of_day(time.trim_start_matches("at "))?))
}

fn parse_time_of_day(text: &str) -> Option<Time> {
    let text = match text {
        "noon" => "12:00",
        "midnight" => "0:00",
        _ => text,
    };
    ["%H:%M", "%H:%M:%S%.f", "%I:%M %p", "%I %p"].iter().find_map(|format| Time::strptime(format, text).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_in_berlin(text: &str) -> Result<String, MomentError> {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("valid");
        let now = "2026-12-29T15:00Z".parse::<Timestamp>().expect("valid").to_zoned_datetime(zone);
        parse(text, &now).map(|time| time.strftime("%d %T").to_string())
    }

    #[test]
    fn parses_relative_local_and_exact_times() {
        for (text, utc) in [
            ("now", "29 15:00:00"),
            ("10m", "29 14:50:00"),
            ("1h30m", "29 13:30:00"),
            ("5 minutes ago", "29 14:55:00"),
            ("an hour ago", "29 14:00:00"),
            ("2d", "27 15:00:00"),
            ("yesterday", "28 15:00:00"),
            ("Yesterday 14:00", "28 13:00:00"),
            ("today at 2pm", "29 13:00:00"),
            ("2pm yesterday", "28 13:00:00"),
            ("noon", "29 11:00:00"),
            ("midnight", "28 23:00:00"),
            ("14:05 UTC", "29 14:05:00"),
            ("2026-12-28 14:05 +02:00", "28 12:05:00"),
            ("9:05", "29 08:05:00"),
            ("14:05:30", "29 13:05:30"),
            ("2026-12-28", "27 23:00:00"),
            ("2026-12-28 14:05", "28 13:05:00"),
            ("2026-07-28T14:05", "28 12:05:00"),
            ("2026-12-28 14:05 UTC", "28 14:05:00"),
            ("2026-12-28T14:05:00-05:00", "28 19:05:00"),
        ] {
            assert_eq!(parse_in_berlin(text).as_deref(), Ok(utc), "{text}");
        }
    }

    #[test]
    fn rejects_unclear_times() {
        for text in ["", "10", "1405", "soon", "25:00", "14:05+02:00", "12/28", "today"] {
            assert_eq!(parse_in_berlin(text), Err(MomentError::Unknown), "{text}");
        }
        assert_eq!(parse_in_berlin("16:01"), Err(MomentError::Future));
        assert_eq!(parse_in_berlin("2026-10-25 02:30"), Err(MomentError::Ambiguous));
    }

    #[test]
    fn printed_time_parses_back() {
        let moment = Moment(1_798_466_700_012);
        assert_eq!(moment.to_string().parse(), Ok(moment));
    }
}
