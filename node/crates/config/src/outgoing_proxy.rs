//! The `outgoing_proxy` and `no_proxy` settings.

use super::raw::{ConfigErrors, ConfigTable};
use ringway_http::proxy::Proxies;

pub(super) fn read(table: &mut ConfigTable<'_>, errors: &mut ConfigErrors) -> Option<Proxies> {
    let setting = table.take_string("outgoing_proxy", errors);
    let no_proxy = table.take_strings("no_proxy", errors);
    let Some(setting) = setting else {
        errors.add(no_proxy?.place, "no_proxy has no effect without outgoing_proxy");
        return None;
    };
    let no_proxy =
        no_proxy.map(|list| list.value.into_iter().map(|host| host.value).collect::<Vec<_>>().join(","));
    let proxies = match setting.value.as_str() {
        "env" => Proxies::from_env(no_proxy),
        url if !url.contains("://") => Err("outgoing_proxy must be \"env\" or an http:// URL".to_owned()),
        url if url.contains("${") => {
            Err("outgoing_proxy does not expand ${...}: set RINGWAY_OUTGOING_PROXY instead".to_owned())
        }
        url => Proxies::from_url(url, no_proxy).map_err(|why| format!("outgoing_proxy {why}")),
    };
    proxies.map_err(|message| errors.add(setting.place, message)).ok()
}

#[cfg(test)]
mod tests {
    use crate::{Flags, load};
    use std::path::Path;

    #[test]
    fn errors_name_the_setting_but_not_the_password() {
        for (line, expected) in [
            ("outgoing_proxy = 'true'", "must be \"env\" or"),
            ("outgoing_proxy = 'socks5://me:hidden@proxy'", "outgoing_proxy must begin with http://"),
            ("outgoing_proxy = 'http://me:hidden/@proxy'", "percent-encode"),
            ("outgoing_proxy = 'http://me:${env:hidden}@proxy'", "RINGWAY_OUTGOING_PROXY"),
            ("no_proxy = ['a.test']", "without outgoing_proxy"),
        ] {
            let error =
                load(Some((Path::new("a.toml"), line)), Flags::default()).expect_err(line).to_string();
            assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
        }
    }
}
