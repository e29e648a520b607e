//! Tests of configuration loading and error locations.

use super::*;
use crate::{AffinityKey, OwnAddress, Protocol, Upstream, Variables};
use proto::protocol::OnLoss;
use std::time::Duration;

mod accounts;
mod defaults;
mod references;
mod warnings;

fn read(text: &str) -> Result<Config, ConfigErrors> {
    load(Some((Path::new("node.toml"), text)), Flags::default())
}

fn errors_by_line(text: &str) -> Vec<(Option<usize>, String)> {
    let errors = read(text).expect_err("mistakes");
    errors.0.into_iter().map(|error| (error.location.and_then(Location::line), error.message)).collect()
}

#[test]
fn empty_config_uses_defaults() {
    let config = load(None, Flags { name: Some("a".into()), ..Flags::default() }).expect("valid");
    assert_eq!(config.listen, "127.0.0.1:8080".parse().expect("an address"));
    let peer = OwnAddress::Literal("127.0.0.1:7400".parse().expect("an address"));
    assert_eq!(config.for_peers, crate::PeerAddresses::Same(peer));
    assert_eq!(config.admin, "127.0.0.1:9400".parse().expect("an address"));
    assert_eq!(config.secrets, [DEVELOPMENT_SECRET]);
    assert!(config.routes.is_empty());
}

#[test]
fn seed_flag_takes_a_list() {
    let seeds = ["127.0.0.1:1, localhost:2", "[::1]:3"].map(str::to_owned).into();
    let config = load(None, Flags { name: Some("a".into()), seeds, ..Flags::default() }).expect("valid");
    assert_eq!(config.seeds, ["127.0.0.1:1", "localhost:2", "[::1]:3"]);
}

#[test]
fn cluster_name_comes_from_flag_file_or_default() {
    let named = |file: &str, flag: Option<&str>| {
        let flags = Flags { cluster: flag.map(str::to_owned), ..Flags::default() };
        load(Some((Path::new("node.toml"), file)), flags).expect("valid").cluster.to_string()
    };
    assert_eq!(named("name = \"a\"", None), "ringway");
    assert_eq!(named("name = \"a\"\ncluster = \"Production\"", None), "production");
    assert_eq!(named("name = \"a\"\ncluster = \"production\"", Some("staging")), "staging");
    let errors = errors_by_line("name = \"a\"\ncluster = \"my cluster\"");
    assert!(
        matches!(errors.as_slice(), [(Some(2), message)] if message.contains("my cluster")),
        "{errors:?}"
    );
}

#[test]
fn all_settings_of_a_file_are_read() {
    let config = read(
        r#"
        name = "a"
        seeds = ["10.0.0.2:7400", "ringway-headless:7400"]
        [[route]]
        path = "/mcp"
        upstream = ["http://127.0.0.1:3001/mcp", "http://127.0.0.1:3002/mcp"]
        on_loss = "expire"
        idle_timeout = "90s"
        max_sessions = 7
        [[route]]
        path = "/shell"
        command = ["npx", "-y", "server"]
        env = { LOG = "1" }
        start_timeout = "5s"
        max_sessions_per_client = 3
        [[route]]
        path = "/old"
        upstream = "http://127.0.0.1:4002/sse"
        transport = "sse"
        [[route]]
        path = "/graphql"
        affinity = "none"
        upstream = "http://127.0.0.1:4000/graphql"
        [[route]]
        path = "/jobs"
        affinity = { header = "X-Job-Id" }
        upstream = ["http://127.0.0.1:4001"]
        "#,
    )
    .expect("valid");
    assert_eq!(config.seeds, ["10.0.0.2:7400", "ringway-headless:7400"]);

    let [mcp, shell, old, graphql, jobs] = config.routes.as_slice() else { panic!("five routes") };
    assert_eq!((mcp.upstreams.len(), mcp.on_loss, mcp.sessions_max), (2, OnLoss::Expire, 7));
    assert_eq!(mcp.idle_timeout, Duration::from_secs(90));
    assert_eq!((shell.sessions_max, shell.sessions_per_client_max), (200, 3));
    let [Upstream::Stdio(child)] = shell.upstreams.as_slice() else { panic!("a child") };
    assert_eq!(
        (&*child.program, &*child.arguments),
        ("npx", ["-y".to_owned(), "server".to_owned()].as_slice())
    );
    assert_eq!((&*child.env["LOG"], child.start_timeout), ("1", Duration::from_secs(5)));
    assert!(matches!(old.upstreams.as_slice(), [Upstream::HttpSse(_)]));
    assert_eq!((mcp.protocol, &mcp.key), (Protocol::Mcp, &None));
    assert_eq!((graphql.protocol, &graphql.key), (Protocol::Http, &None));
    let header = AffinityKey::Header("x-job-id".parse().expect("a header's name"));
    assert_eq!((jobs.protocol, &jobs.key), (Protocol::Http, &Some(header)));
}

#[test]
fn rejects_route_path_clients_cannot_request() {
    for path in ["/a b", "/a?x", "/a#x", "/a`b", "/a\\nb", "/\\u007f", "/ü"] {
        let text = format!("[[route]]\npath = \"{path}\"\nupstream = \"http://127.0.0.1:1\"");
        let errors = errors_by_line(&text);
        assert!(
            errors.len() == 1 && errors[0].0 == Some(2) && errors[0].1.starts_with("path "),
            "{path}: {errors:?}"
        );
    }
}

#[test]
fn routes_must_not_overlap_mcp_sse_paths() {
    let route = |path: &str, more: &str| {
        format!("[[route]]\npath = \"{path}\"\nupstream = \"http://127.0.0.1:1\"\n{more}\n")
    };
    let plain = "affinity = \"none\"";
    for (first, second, is_mistake) in [
        (route("/mcp", ""), route("/mcp/sse", plain), true),
        (route("/mcp/messages", plain), route("/mcp", ""), true),
        (route("/mcp/sse", ""), route("/mcp", ""), true),
        (route("/", ""), route("/sse", plain), true),
        (route("/mcp/", ""), route("/mcp", ""), true),
        (route("/mcp", plain), route("/mcp/sse", plain), false),
        (route("/mcp", ""), route("/mcp/sse/x", ""), false),
        (route("/mcp", ""), route("/mcp/sse/", plain), false),
        (route("/mcp", ""), route("/", plain), false),
    ] {
        let text = first + &second;
        if is_mistake {
            let errors = errors_by_line(&text);
            assert_eq!(errors.len(), 1, "{text}: {errors:?}");
            assert!(errors[0].0 == Some(5) && errors[0].1.contains("HTTP+SSE"), "{text}: {errors:?}");
        } else {
            read(&text).expect("the paths don't overlap");
        }
    }
}

#[test]
fn flag_overrides_file() {
    let flags =
        Flags { name: Some("b".into()), upstreams: vec!["http://127.0.0.1:1/x".into()], ..Flags::default() };
    let text = "name = \"a\"\n[[route]]\npath = \"/mcp\"\nupstream = [\"http://127.0.0.1:2/y\"]";
    let config = load(Some((Path::new("node.toml"), text)), flags).expect("valid");
    assert_eq!(config.name.as_str(), "b");
    assert_eq!(config.routes.len(), 1);
    assert_eq!(config.routes[0].upstreams[0].to_string(), "http://127.0.0.1:1/x");
}

#[test]
fn reports_all_errors_with_their_lines() {
    let errors = errors_by_line(
        r#"name = "a b"
listen = "nowhere"
sedes = ["x:1"]
seeds = ["10.0.0.2:7400",
  "10.0.0.2"]
[[route]]
path = "mcp"
upstream = ["ftp://x"]
on_loss = "shrug"
idle_timeout = "soon"
max_sessions = -1
[[route]]
path = "/shell"
command = ["npx"]
env = { LOG = "1" }
start_timeout = "1 dai"
[[route]]
upstream = 7
"#,
    );
    let expected = [
        (1, "node name"),
        (2, "listen"),
        (3, "unknown key \"sedes\""),
        (5, "seed \"10.0.0.2\""),
        (7, "path \"mcp\""),
        (8, "http://"),
        (9, "on_loss"),
        (10, "idle_timeout"),
        (11, "max_sessions"),
        (16, "start_timeout"),
        (17, "no path"),
        (17, "no upstream"),
        (18, "upstream: expected an array"),
    ];
    assert_eq!(errors.len(), expected.len(), "{errors:#?}");
    for ((location, message), (expected_line, part)) in errors.iter().zip(expected) {
        assert_eq!(*location, Some(expected_line), "{message}");
        assert!(message.contains(part), "{message:?} does not name {part:?}");
    }
}

#[test]
fn syntax_error_has_line_number() {
    let errors = errors_by_line("name = \"a\"\nlisten = = 7\n");
    assert_eq!(errors[0].0, Some(2), "{errors:?}");
}

#[test]
fn exposed_peer_address_requires_secret() {
    for key in ["peer", "advertise"] {
        let errors = errors_by_line(&format!("name = \"a\"\n{key} = \"192.0.2.1:1\""));
        assert!(errors.iter().any(|(_, message)| message.contains("ringway secret")), "{errors:?}");
    }
}

/// Returns the protocol and affinity key of a route with these settings.
fn affinity(written: &str) -> Result<(Protocol, Option<AffinityKey>), ConfigErrors> {
    let text =
        format!("name = \"a\"\n[[route]]\npath = \"/x\"\nupstream = \"http://127.0.0.1:1/x\"\n{written}");
    let config = read(&text)?;
    Ok((config.routes[0].protocol, config.routes[0].key.clone()))
}

#[test]
fn protocol_is_explicit_or_implied_by_affinity() {
    let header = |name: &str| Some(AffinityKey::Header(name.parse().expect("a header's name")));
    for (written, protocol, key) in [
        ("", Protocol::Mcp, None),
        ("protocol = \"mcp\"", Protocol::Mcp, None),
        ("protocol = \"http\"", Protocol::Http, None),
        ("affinity = \"none\"", Protocol::Http, None),
        ("affinity = { principal = true }", Protocol::Mcp, Some(AffinityKey::Principal)),
        ("affinity = { header = \"Mcp-Param-Cart\" }", Protocol::Mcp, header("mcp-param-cart")),
        ("affinity = { header = \"Mcp-Name\" }", Protocol::Mcp, header("mcp-name")),
        ("affinity = { header = \"X-Tenant\" }", Protocol::Http, header("x-tenant")),
        ("affinity = { header = \"X-Tenant\" }\nprotocol = \"mcp\"", Protocol::Mcp, header("x-tenant")),
        ("affinity = { cookie = \"sid\" }", Protocol::Http, Some(AffinityKey::Cookie("sid".into()))),
        (
            "affinity = { query = \"s\" }\nprotocol = \"mcp\"",
            Protocol::Mcp,
            Some(AffinityKey::Query("s".into())),
        ),
    ] {
        assert_eq!(affinity(written), Ok((protocol, key)), "{written}");
    }
}

#[test]
fn rejects_invalid_protocol_and_affinity() {
    for (written, part) in [
        ("protocol = \"grpc\"", "neither \"mcp\" nor \"http\""),
        ("affinity = \"some\"", "affinity \"some\" is not \"none\""),
        ("affinity = { principal = false }", "affinity \"principal\" is not"),
        ("affinity = { principal = \"sub\" }", "affinity \"principal\" is not"),
        ("affinity = { header = \"a b\" }", "not a header's name"),
        ("affinity = { cookie = \"\" }", "the cookie has no name"),
        ("affinity = { query = \"\" }", "the query has no name"),
        ("affinity = \"none\"\nprotocol = \"mcp\"", "not MCP"),
        ("affinity = { principal = true }\nprotocol = \"http\"", "Authorization"),
        ("affinity = { header = \"Mcp-Name\" }\nprotocol = \"http\"", "for MCP routes"),
        ("transport = \"sse\"\nprotocol = \"http\"", "plain HTTP"),
    ] {
        let errors = affinity(written).expect_err(written).to_string();
        assert!(errors.contains(part), "{written}: {errors}");
        assert_eq!(errors.lines().count(), 1, "{written}: {errors}");
    }
}

#[test]
fn limits_are_parsed_and_validated() {
    let config = read(
        "name = \"a\"\nmax_connections = 100\nmax_connections_per_client = 10\nheader_timeout = \"5s\"\n\
         body_timeout = \"20s\"\nsend_timeout = \"2m\"\nmax_sessions = 7\nnew_sessions_per_second = 50",
    )
    .expect("valid");
    let limits = config.limits;
    assert_eq!((limits.connections_max, limits.connections_per_client_max), (100, Some(10)));

    let times = [limits.header_time_max, limits.body_time_max, limits.send_time_max];
    assert_eq!(times, [5, 20, 120].map(Duration::from_secs));
    assert_eq!((config.new_sessions.sessions_max, config.new_sessions.per_second.get()), (Some(7), 50));

    let errors = errors_by_line(
        "name = \"a\"\nmax_connections = 0\nmax_connections_per_client = \"x\"\nheader_timeout = \"1ms\"\n\
         body_timeout = 60\nsend_timeout = \"1h30m\"\nkeep_alive_timeout = \"25h\"\nmax_sessions = 0\n\
         max_memory = 512\nnew_sessions_per_second = 0",
    );
    let lines: Vec<_> = errors.iter().map(|(location, _)| *location).collect();
    assert_eq!(lines, (2..=10).map(Some).collect::<Vec<_>>(), "{errors:#?}");

    let limits = crate::keys::NODE.iter().map(|key| key.name).skip_while(|key| *key != "max_connections");
    for ((_, message), key) in errors.iter().zip(limits) {
        assert!(message.contains(key), "{message:?} does not name {key}");
    }
}

#[test]
fn keep_alive_defaults_to_over_an_hour() {
    let seconds = |text| read(text).expect("valid").limits.idle_time_max.as_secs();
    assert!(seconds("") > 3_600);
    assert_eq!(seconds("keep_alive_timeout = \"2h\""), 7_200);
}

#[test]
fn drain_timeout_is_at_most_a_day() {
    let seconds = |text| read(text).expect("valid").drain_timeout.as_secs();
    assert_eq!((seconds(""), seconds("drain_timeout = \"2h\"")), (30, 7_200));
    assert!(read("drain_timeout = \"25h\"").is_err());
}

#[test]
fn threads_must_be_positive() {
    assert_eq!(read("").expect("valid").threads, None);
    assert_eq!(read("threads = 4").expect("valid").threads, Some(4));
    let errors = errors_by_line("threads = 0");
    assert!(matches!(&errors[..], [(Some(1), message)] if message.contains("at least 1")), "{errors:?}");
}

#[test]
fn buffer_budget_fits_largest_body() {
    let route = "[[route]]\npath = '/x'\nupstream = 'http://127.0.0.1:1/'\nmax_body_bytes = 200000000";
    let config = load(Some((Path::new("/node.toml"), route)), Flags::default()).expect("valid");
    assert_eq!(config.buffered_len_max, 800_000_000);
    let errors = errors_by_line(&format!("max_buffered_bytes = 399999999\n{route}"));
    assert!(errors[0].1.contains("at least twice max_body_bytes"), "{errors:?}");
}

#[test]
fn tls_needs_existing_cert_and_key_files() {
    for (written, location, part) in [
        ("tls = { cert = \"no/such.pem\", key = \"no/such.key\" }", 2, "tls cert no/such.pem: No such file"),
        ("[tls]\ncert = \"no/such.pem\"", 3, "--tls-key"),
        ("[tls]", 2, "tls needs both"),
        ("tls = { cert = 7 }", 2, "cert: expected a string"),
        ("tls = \"cert.pem\"", 2, "tls: expected a table"),
    ] {
        let errors = errors_by_line(&format!("name = \"a\"\n{written}"));
        assert_eq!(errors.len(), 1, "{written}: {errors:?}");
        assert!(errors[0].0 == Some(location) && errors[0].1.contains(part), "{written}: {errors:?}");
    }
    let errors = errors_by_line("name = \"a\"\n[tls]\ncret = \"x\"");
    assert!(
        errors.iter().any(|(location, message)| *location == Some(3) && message.contains("\"cret\"")),
        "{errors:?}"
    );
}

/// Loads a configuration from a file, environment variables and flags.
fn read_with<const N: usize>(
    variables: [(&str, &str); N],
    text: &str,
    flags: Flags,
) -> Result<Config, ConfigErrors> {
    let variables = Variables::read(variables.map(|(name, value)| (name.into(), value.into())));
    load(Some((Path::new("/etc/node.toml"), text)), Flags { variables, ..flags })
}

#[test]
fn flag_overrides_variable_overrides_file() {
    let file = "name = \"file\"\nlisten = \"127.0.0.1:1\"\nmax_connections = 5\nseeds = [\"127.0.0.1:9\"]\n";
    let flags = Flags { name: Some("flag".to_owned()), ..Flags::default() };
    let variables = [
        ("RINGWAY_NAME", "variable"),
        ("RINGWAY_LISTEN", "127.0.0.1:2"),
        ("RINGWAY_MAX_CONNECTIONS", "70"),
        ("RINGWAY_SEEDS", "127.0.0.1:7401, localhost:7402"),
        ("RINGWAY_UPSTREAM", "http://127.0.0.1:3001/mcp http://127.0.0.1:3002/mcp"),
        ("RINGWAY_OTLP_SAMPLE", "0.5"),
        ("RINGWAY_AUTH", "{ header = \"X-Forwarded-User\" }"),
        (
            "RINGWAY_ROUTE",
            "[{ path = \"/old\", upstream = \"http://127.0.0.1:4002/sse\", transport = \"sse\" }]",
        ),
    ];
    let config = read_with(variables, file, flags).expect("valid");
    assert_eq!((&*config.name.to_string(), config.listen.port()), ("flag", 2));
    assert_eq!((config.limits.connections_max, config.otlp_sample), (70, 0.5));
    assert_eq!(config.seeds, ["127.0.0.1:7401", "localhost:7402"]);

    let paths: Vec<_> = config.routes.iter().map(|route| (&*route.path, route.upstreams.len())).collect();
    assert_eq!(paths, [("/old", 1), ("/mcp", 2)]);
    assert!(config.routes.iter().all(|route| route.auth.is_some()));
}

#[test]
fn error_in_variable_names_the_variable() {
    let variables = [
        ("RINGWAY_LISTEN", "8080"),
        ("RINGWAY_MAX_CONNECTIONS", "many"),
        ("RINGWAY_SEEDS", "a:1,b"),
        ("RINGWAY_TLS", "x"),
    ];
    let message = read_with(variables, "nme = 1", Flags::default()).expect_err("mistakes").to_string();
    let message: Vec<_> = message.lines().collect();
    for (line, starts) in message.iter().zip([
        "line 1: unknown key \"nme\"",
        "RINGWAY_LISTEN: listen \"8080\" is not an address",
        "RINGWAY_MAX_CONNECTIONS: max_connections: expected a whole number",
        "RINGWAY_SEEDS: seed \"b\" is not HOST:PORT",
        "RINGWAY_TLS: tls: expected a table",
    ]) {
        assert!(line.starts_with(starts), "{message:#?}");
    }
    assert_eq!(message.len(), 5, "{message:#?}");
}

#[test]
fn cluster_secret_can_come_from_variable() {
    let [first, second] = [1, 2].map(|seed| ClusterSecret::from_entropy([seed; 32]));
    let both = format!("{},{}", first.to_text(), second.to_text());
    let exposed = "peer = \"10.0.0.1:7400\"\nsecret_file = \"not-there.key\"";
    let config = read_with([("RINGWAY_SECRET", &both)], exposed, Flags::default()).expect("valid");
    assert_eq!((config.secrets, config.secret_file), (vec![first, second], None));
    for (variables, part) in [
        ([("RINGWAY_SECRET", "rwsec1.x"), ("RINGWAY_NAME", "a")], "RINGWAY_SECRET: "),
        ([("RINGWAY_SECRET", &*both), ("RINGWAY_SECRET_FILE", "a.key")], "only one"),
    ] {
        let message = read_with(variables, "", Flags::default()).expect_err(part).to_string();
        assert!(message.contains(part) && !message.contains(&both[7..20]), "{message}");
    }
}

#[test]
fn standalone_node_needs_no_secret() {
    let alone = read("listen = \"0.0.0.0:8080\"\nadmin = \"0.0.0.0:9400\"").expect("valid");
    assert!(alone.secrets.is_empty());
    let message = errors_by_line("listen = \"0.0.0.0:8080\"\nseeds = [\"127.0.0.1:7401\"]");
    assert!(message.len() == 1 && message[0].1.contains("cluster secret"), "{message:?}");
}

#[test]
fn listen_all_needs_streamable_http() {
    let route = |keys: &str| format!("[[route]]\npath = \"/mcp\"\n{keys}");
    for (listen, expected) in [("", false), ("listen = \"one\"", false), ("listen = \"all\"", true)] {
        let config = read(&route(&format!("upstream = \"http://mcp/\"\n{listen}"))).expect("valid");
        assert_eq!(config.routes[0].listens_to_all, expected);
    }
    for keys in ["command = [\"sh\"]\nlisten = \"all\"", "upstream = \"http://mcp/\"\nlisten = \"some\""] {
        let errors = errors_by_line(&route(keys));
        assert!(matches!(&errors[..], [(Some(4), message)] if message.contains("listen")), "{errors:?}");
    }
}

#[test]
fn isolated_node_rejects_cluster_features() {
    let route = "[[route]]\npath = \"/mcp\"\n";
    let served = |server: &str| format!("isolated = true\n{route}{server}");
    let config = read(&served("upstream = \"http://mcp/\"")).expect("valid");
    assert!(config.isolated && config.routes[0].on_loss == OnLoss::Expire);
    assert!(!read("isolated = false\nseeds = [\"b:7400\"]").expect("valid").isolated);
    for (text, cause) in [
        (served("command = [\"server\"]"), "/mcp"),
        (served("upstream = \"http://mcp/sse\"\ntransport = \"sse\""), "Streamable HTTP"),
        ("isolated = true\nseeds = [\"127.0.0.1:7401\"]".to_owned(), "seeds"),
        ("isolated = true\nlisten = \"0.0.0.0:8080\"".to_owned(), "RINGWAY_SECRET"),
    ] {
        let errors = errors_by_line(&text);
        assert!(
            matches!(errors.as_slice(), [(Some(1), message)] if message.contains(cause)),
            "{text}: {errors:?}"
        );
    }
}
