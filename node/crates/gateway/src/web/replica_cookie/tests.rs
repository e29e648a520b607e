use super::*;
use hyper::header::HeaderName;
use proto::id::{ClusterSecret, UpstreamTag};
use std::collections::BTreeMap;

const APP: RouteId = RouteId(0x100);
const LOGIN: RouteId = RouteId(0x200);

fn keys(seeds: &[u8]) -> SealKeys {
    let secrets: Vec<_> = seeds.iter().map(|seed| ClusterSecret::from_entropy([*seed; 32])).collect();
    SealKeys::new(&secrets, "ringway")
}

fn headers<const LEN: usize>(pairs: [(&'static str, &'static str); LEN]) -> Headers {
    Headers::from_iter(
        pairs.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))),
    )
}

fn place(server: u64) -> ReplicaPlace {
    ReplicaPlace { replica: UpstreamTag(server), server: UpstreamTag(server), node: None }
}

fn cookie(server: u64) -> ReplicaCookie {
    ReplicaCookie { visitor: 1, place: place(server) }
}

/// A browser's cookies.
#[derive(Default)]
struct Jar(BTreeMap<String, String>);

impl Jar {
    fn request(&self) -> Headers {
        let pairs: Vec<_> = self.0.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Headers::from_iter([(name::COOKIE, HeaderValue::try_from(pairs.join("; ")).expect("a value"))])
    }

    /// Returns the server that the request's cookies name, among `servers`. The response comes from `served_by`.
    fn visit(&mut self, route: RouteId, servers: &[u64], served_by: u64, keys: &SealKeys) -> Option<u64> {
        let cookies = ReplicaCookies::read(&self.request(), route, keys);
        let chosen =
            cookies.choose(|place| servers.contains(&place.server.0)).map(|chosen| chosen.content.place);
        let mut response = Headers::new();
        cookies.update(&mut response, chosen, (cookie(served_by), None), None, keys);
        for line in response.get_all(name::SET_COOKIE) {
            let pair = line.to_str().expect("ASCII").split(';').next().expect("a pair");
            match pair.split_once('=').expect("a name and a value") {
                (name, "") => self.0.remove(name),
                (name, value) => self.0.insert(name.into(), value.into()),
            };
        }
        chosen.map(|chosen| chosen.server.0)
    }
}

#[test]
fn routes_of_one_application_move_together() {
    let (keys, mut jar) = (keys(&[1]), Jar::default());
    assert_eq!(jar.visit(LOGIN, &[1, 2], 1, &keys), None);
    assert_eq!(jar.visit(APP, &[1, 2], 1, &keys), Some(1));
    assert_eq!(jar.visit(APP, &[1, 2], 2, &keys), Some(1));
    assert_eq!(jar.visit(LOGIN, &[1, 2], 2, &keys), Some(2));
}

#[test]
fn route_with_fewer_servers_moves_nobody() {
    let (keys, mut jar) = (keys(&[1]), Jar::default());
    jar.visit(APP, &[1, 2], 2, &keys);
    assert_eq!(jar.visit(LOGIN, &[1], 1, &keys), None);
    assert_eq!(jar.visit(APP, &[1, 2], 2, &keys), Some(2));
}

#[test]
fn client_keeps_its_replica_through_a_rotation() {
    let mut jar = Jar::default();
    jar.visit(APP, &[1], 1, &keys(&[1]));
    assert_eq!(jar.visit(APP, &[1], 1, &keys(&[2, 1])), Some(1));
    assert_eq!(jar.visit(APP, &[1], 1, &keys(&[2])), Some(1));
}

#[test]
fn application_gets_all_cookies_but_this_clusters() {
    let mut jar = Jar([("sid".into(), "7".into())].into());
    jar.visit(APP, &[1], 1, &keys(&[2]));
    let expected = jar.request();
    jar.visit(APP, &[1], 1, &keys(&[1]));

    let mut request = jar.request();
    ReplicaCookies::read(&request, APP, &keys(&[1])).remove_from(&mut request);
    assert_eq!((jar.0.len(), request), (3, expected));
}

#[test]
fn cookie_is_set_only_when_it_changes() {
    let (keys, mut jar) = (keys(&[1]), Jar::default());
    jar.visit(APP, &[1], 1, &keys);
    let cookies = ReplicaCookies::read(&jar.request(), APP, &keys);
    let is_set = |server, key| {
        let mut response = Headers::new();
        cookies.update(&mut response, None, (cookie(server), key), None, &keys);
        response != Headers::new()
    };
    assert_eq!([is_set(1, None), is_set(2, None), is_set(1, Some(KeyDigest(7)))], [false, true, true]);
}

#[test]
fn cookie_is_secure_only_over_https() {
    let keys = keys(&[1]);
    let [plain, secure] = ["http", "https"].map(|scheme| {
        let cookies = ReplicaCookies::read(&headers([("x-forwarded-proto", scheme)]), APP, &keys);
        let mut response = Headers::new();
        cookies.update(&mut response, None, (cookie(1), None), None, &keys);
        response[name::SET_COOKIE].to_str().expect("ASCII").to_owned()
    });
    assert!(plain.ends_with("; Path=/; HttpOnly") && secure.ends_with("HttpOnly; Secure; SameSite=None"));
    assert_ne!(plain.split('=').next(), secure.split('=').next());
}

/// Returns the server that the cookies `sent` name, and Ringway's lines in a response of `served_by` that sets `issued`.
fn exchange(
    sent: &[String],
    scheme: &'static str,
    served_by: u64,
    issued: &'static str,
) -> (Option<u64>, Vec<String>) {
    let pairs = Vec::from_iter(sent.iter().filter_map(|line| line.split(';').next()));
    let mut request = headers([("x-forwarded-proto", scheme)]);
    request.insert(name::COOKIE, HeaderValue::try_from(pairs.join("; ")).expect("a value"));
    let cookies = ReplicaCookies::read(&request, APP, &keys(&[1]));
    let chosen = cookies.choose(|_| true).map(|chosen| chosen.content.place);

    let mut response = headers([("set-cookie", issued)]);
    cookies.update(&mut response, chosen, (cookie(served_by), None), None, &keys(&[1]));
    let lines =
        response.get_all(name::SET_COOKIE).skip(1).map(|line| line.to_str().expect("ASCII").to_owned());
    (chosen.map(|chosen| chosen.server.0), lines.collect())
}

fn attributes(lines: &[String]) -> Vec<&str> {
    lines.iter().map(|line| line.split_once("; Path=/; HttpOnly").expect("a path").1).collect()
}

#[test]
fn wider_cookie_of_the_application_gets_a_copy() {
    const SECURE: &str = "; Secure; SameSite=None";
    for (scheme, issued, expected) in [
        ("http", "sid=1; Path=/app; SameSite=Lax", &[""][..]),
        ("http", "sid=1; domain=.Shop.test", &["", "; Domain=shop.test"]),
        ("http", "sid=1; SameSite=None; Secure", &["", SECURE]),
        ("http", "sid=1; Domain=shop.test; Max-Age=0", &[""]),
        ("http", "sid=1; Domain=shop test", &[""]),
        ("https", "sid=1; SameSite=None; Secure", &[SECURE]),
        ("https", "sid=1; Domain=shop.test", &[SECURE, "; Domain=shop.test; Secure; SameSite=None"]),
        ("https", "sid=1; Secure; Partitioned", &[SECURE, "; Secure; SameSite=None; Partitioned"]),
    ] {
        let (_, lines) = exchange(&[], scheme, 1, issued);
        assert_eq!(attributes(&lines), expected, "{issued}");
        assert_eq!(exchange(&lines, scheme, 1, issued), (Some(1), vec![]), "{issued}");
    }
}

#[test]
fn copy_counts_at_other_hosts_and_follows_a_move() {
    let (_, of_api) = exchange(&[], "http", 2, "seen=1");
    let (_, of_www) = exchange(&[], "http", 1, "sid=1; Domain=shop.test");
    let sent = [of_api[0].clone(), of_www[1].clone()];
    assert_eq!(exchange(&sent, "http", 1, "seen=1"), (Some(1), vec![of_www[0].clone()]));

    let (_, moved) = exchange(&sent, "http", 3, "seen=1");
    assert_eq!(attributes(&moved), ["", "; Domain=shop.test"]);
    assert_eq!(exchange(&[of_www[0].clone(), moved[1].clone()], "http", 3, "seen=1").0, Some(3));
}

#[test]
fn response_with_the_cookie_is_private() {
    for (before, after) in [
        ("Public, max-age=60, s-maxage=600", "private, max-age=60"),
        ("no-store,private", "private, no-store"),
        ("private=\"a, b\"", "private, private=\"a, b\""),
        ("", "private"),
    ] {
        let mut response = headers([("cache-control", before), ("cdn-cache-control", "max-age=600")]);
        make_private(&mut response);
        assert_eq!(response, headers([("cache-control", after)]));
    }
}
