//! What a session's calls must return after a fault.

use ringway_client::Error;

/// What the read call must return if a session's state has survived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Expectation {
    /// The id of every acknowledged write.
    AllIds(Vec<String>),
    /// The ids of the first and the last acknowledged write, for a read call that looks up one id.
    Lookups(Vec<String>),
    /// A number that each write increases.
    AtLeast(Option<i64>),
    /// The same text as before. Writes happen only between faults, because sessions may share the state.
    Unchanged(Option<String>),
}

/// The results of the read call around two writes.
pub(super) struct Sample {
    pub(super) ids: [String; 2],
    /// Whether the read call takes an id. If so, the sample has read the id of the second write.
    pub(super) is_lookup: bool,
    /// `None` if the tool has reported an error.
    pub(super) before: Option<String>,
    pub(super) after: String,
    pub(super) repeated: String,
}

/// Why a read call can't reveal a loss, with the remedy. The text follows "because it".
#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableRead {
    #[error("returns the same before and after --call. {STORE_IDS}")]
    IgnoresWrites,
    #[error("repeats an unknown id without reporting an error. Read with a tool that lists all values")]
    EchoesId,
    #[error("does not return the id. Put {{id}} also in the value that --call stores")]
    OmitsId,
    #[error("changes even without --call. {STORE_IDS}")]
    Unstable,
}

const STORE_IDS: &str =
    "Put {id} in a value that --call stores, and read with a tool that returns such values";

impl Expectation {
    /// Chooses the strictest check that the sample passes.
    pub(super) fn infer(sample: Sample) -> Result<Self, UnusableRead> {
        let Sample { ids: [first, second], is_lookup, before, after, repeated } = sample;
        if before.as_ref() == Some(&after) {
            return Err(UnusableRead::IgnoresWrites);
        }
        if is_lookup {
            if before.is_some_and(|text| text.contains(&second)) {
                return Err(UnusableRead::EchoesId);
            }
            return after
                .contains(&second)
                .then_some(Self::Lookups(vec![second]))
                .ok_or(UnusableRead::OmitsId);
        }
        if after.contains(&first) && after.contains(&second) {
            return Ok(Self::AllIds(vec![first, second]));
        }

        // Treat the result as a counter only if it grows by the same step for each call, which a timestamp does not.
        let counts = [before.as_deref().unwrap_or("0"), &after, &repeated].map(parse_number);
        if let [Some(start), Some(count), Some(next)] = counts
            && count.saturating_sub(start) >= 2
            && (next == count || next.saturating_sub(count).saturating_mul(3) == count.saturating_sub(start))
        {
            return Ok(Self::AtLeast(Some(count)));
        }
        (after == repeated).then_some(Self::Unchanged(Some(after))).ok_or(UnusableRead::Unstable)
    }

    /// Returns the same kind of check for a session that has written nothing.
    pub(super) fn without_writes(&self) -> Self {
        match self {
            Self::AllIds(_) => Self::AllIds(Vec::new()),
            Self::Lookups(_) => Self::Lookups(Vec::new()),
            Self::AtLeast(_) => Self::AtLeast(None),
            Self::Unchanged(_) => Self::Unchanged(None),
        }
    }

    pub(super) fn has_no_writes(&self) -> bool {
        *self == self.without_writes()
    }

    /// Returns the id for each read call of a check. [`Self::check`] takes the joined results.
    pub(super) fn lookup_ids(&self) -> Vec<String> {
        if let Self::Lookups(ids) = self { ids.clone() } else { vec![String::new()] }
    }

    pub(super) fn record_write(&mut self, id: String) {
        match self {
            Self::AllIds(ids) => ids.push(id),
            Self::Lookups(ids) => {
                ids.truncate(1);
                ids.push(id);
            }
            Self::AtLeast(count) => *count = Some(count.map_or(i64::MIN, |count| count.saturating_add(1))),
            Self::Unchanged(_) => {}
        }
    }

    pub(super) fn describe_mismatch(&self, text: &str) -> String {
        let excerpt = |text: &str| format!("{:?}", format!("{text:.120}"));
        let wanted = match self {
            Self::AllIds(ids) | Self::Lookups(ids) => {
                let found = ids.iter().filter(|id| text.contains(*id)).count();
                return format!("a read had {found} of {} written ids", ids.len());
            }
            Self::AtLeast(count) => format!("at least {}", count.unwrap_or(0).max(1)),
            Self::Unchanged(before) => excerpt(before.as_deref().unwrap_or_default()),
        };
        format!("a read returned {} instead of {wanted}", excerpt(text))
    }

    /// Returns whether a read shows the state. After a loss the check starts anew, so that each loss counts once.
    pub(super) fn check(&mut self, text: &str) -> bool {
        let has_survived = match self {
            Self::AllIds(ids) | Self::Lookups(ids) => ids.iter().all(|id| text.contains(id)),
            Self::AtLeast(count) => std::mem::replace(count, parse_number(text)) <= *count,
            Self::Unchanged(expected) => expected.get_or_insert_with(|| text.to_owned()) == text,
        };
        if !has_survived {
            *self = self.without_writes();
        }
        has_survived
    }
}

/// Notices a server that has lost all its tools. Other changes of a list may be intended.
pub(super) enum ToolWatch {
    Off,
    NoneYet,
    Listed,
}

impl ToolWatch {
    pub(super) fn check(&mut self, count: usize) -> Result<(), Error> {
        match self {
            Self::Listed if count == 0 => {
                return Err(Error::Invalid("the server no longer lists any tool".to_owned()));
            }
            Self::NoneYet if count > 0 => *self = Self::Listed,
            Self::Off | Self::NoneYet | Self::Listed => {}
        }
        Ok(())
    }
}

fn parse_number(text: &str) -> Option<i64> {
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn infer(is_lookup: bool, reads: [&str; 3]) -> Result<Expectation, UnusableRead> {
        let [before, after, repeated] = reads.map(str::to_owned);
        Expectation::infer(Sample {
            ids: ["x1", "x2"].map(str::to_owned),
            is_lookup,
            before: Some(before),
            after,
            repeated,
        })
    }

    #[test]
    fn every_kind_of_check_detects_a_lost_write() {
        for (is_lookup, reads, kept, lost) in [
            (false, ["", "x1 x2", "x2 x1"], "x3 x2 x1 y", "x1 x3"),
            (true, ["none", "x2", "x2"], "x2 x3", "none x3"),
            (false, ["0", "2", "2"], "3", "2"),
            (false, ["1", "4", "5"], "7", "none"),
            (false, ["", "x2", "x2"], "x2", "x1"),
        ] {
            let mut expected = infer(is_lookup, reads).expect("a usable read call");
            expected.record_write("x3".to_owned());
            assert!(expected.clone().check(kept), "{expected:?}");
            assert!(!expected.check(lost) && expected.has_no_writes(), "{reads:?}");
        }
    }

    #[test]
    fn empty_tool_list_fails_only_if_tools_were_listed() {
        let mut tools = ToolWatch::NoneYet;
        assert_eq!([0, 3, 2, 0].map(|count| tools.check(count).is_ok()), [true, true, true, false]);
    }

    #[test]
    fn rejects_read_calls_that_cannot_detect_data_loss() {
        assert!(infer(false, ["ok", "ok", "ok"]).is_err());
        assert!(infer(false, ["1000", "1017", "1021"]).is_err());
        assert!(infer(true, ["x2 not found", "x2", "x2"]).is_err());
    }
}
