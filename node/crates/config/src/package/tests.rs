use super::*;
use crate::{Flags, load};
use proptest::prelude::*;

fn parse(line: &str) -> Result<Package, AsWritten> {
    let mut words = line.split(' ');
    let program = words.next().expect("a program");
    forms::parse(program, &Vec::from_iter(words.map(|word| (word != "?").then(|| word.to_owned()))))
}

#[test]
fn understands_the_published_forms() {
    for (line, specs, options, executable, arguments_start) in [
        ("npx -y @a/b -y ?", "@a/b", "", None, 2),
        ("/opt/bin/npx --yes -- b@latest", "b@latest", "", None, 3),
        (
            "npx --registry https://r --package=a@1 -p b run x",
            "a@1 b",
            "--registry=https://r",
            Some("run"),
            6,
        ),
        ("npx github:a/b#v1", "github:a/b#v1", "", None, 1),
        ("npx file:/a/b.tgz", "file:/a/b.tgz", "", None, 1),
        ("uvx a.b-c[x,y]@1.2 --with z", "a.b-c[x,y]@1.2", "", Some("a.b-c"), 1),
        ("uvx -p 3.12 --with mcp<2 a==1", "a==1", "--python=3.12 --with=mcp<2", Some("a"), 5),
        ("uv tool run --from git+https://h/a@v1 b", "git+https://h/a@v1", "", Some("b"), 5),
        ("uvx git+https://h/a", "git+https://h/a", "", None, 1),
        ("uvx --from a python -m a", "a", "", Some("python"), 3),
        ("uvx python-lsp", "python-lsp", "", Some("python-lsp"), 1),
    ] {
        let package = parse(line).expect(line);
        let found = Vec::from_iter(package.specs.iter().map(|spec| &*spec.text)).join(" ");
        assert_eq!(
            (&*found, &*package.options.join(" "), package.executable.as_deref(), package.arguments_start),
            (specs, options, executable, arguments_start),
            "{line}"
        );
    }
}

#[test]
fn other_forms_run_as_written() {
    for (line, reason) in [
        ("npx --node-options=s3cret a", AsWritten::Option("--node-options".into())),
        ("npx --yes=false a", AsWritten::Option("--yes".into())),
        ("npx -y", AsWritten::NoPackage),
        ("uvx --with a python3.12 -m a", AsWritten::NoPackage),
        ("uvx --from . a", AsWritten::Local),
        ("npx /srv/project", AsWritten::Local),
        ("npx a.tgz", AsWritten::Local),
        ("npx ?", AsWritten::Variable),
        ("uv run a", AsWritten::OtherLauncher),
    ] {
        assert_eq!(parse(line), Err(reason), "{line}");
    }
}

#[test]
fn identity_ignores_what_installs_nothing_else() {
    let identity = |line| parse(line).expect(line).identity();
    assert_eq!(
        identity("npx --registry=https://u:old@r a"),
        identity("npx -y --offline --registry https://u:new@r a x")
    );
    assert_ne!(identity("npx a"), identity("npx --registry=https://r a"));
    // Names the installations on disk, so another value would update every unpinned route.
    assert_eq!(identity("uvx -w b a"), r#"["uv",["--with=b","a"],null]"#);
}

#[test]
fn launchers_are_installed_by_default() {
    for (route, is_installed, warning) in [
        ("command = ['/absent/npx', 'a']\ninstall = false", false, false),
        ("command = ['/absent/npx', 'a']", true, false),
        ("command = ['/absent/uvx', 'a']", true, false),
        ("command = ['sh', '-c', 'exec npx a']", false, true),
        ("command = ['sh', '-c', 'exec npx a']\ninstall = false", false, false),
    ] {
        let text = format!("[[route]]\npath = '/a'\n{route}");
        let config = load(Some((Path::new("node.toml"), &text)), Flags::default()).expect("valid");
        assert_eq!(config.routes[0].command().expect("a command").package.is_some(), is_installed, "{text}");
        assert_eq!(config.warnings.concat().contains("runs as written"), warning, "{text}");
    }
}

#[test]
fn recognizes_credentials() {
    let npmrc = "cache=${HOME}/c\n//r/:_authToken=${TEAM}";
    for (name, value, expected) in [
        ("NPM_TOKEN", "", true),
        ("npm_config_//r/:_authToken", "", true),
        ("UV_INDEX_TEAM_PASSWORD", "", true),
        ("UV_INDEX", "https://u:p@r/simple", true),
        ("TEAM", "", true),
        ("UV_INDEX", "https://r/@team", false),
        ("HOME", "", false),
        ("GITHUB_TOKEN", "", false),
    ] {
        assert_eq!(registry::is_credential(name, value, npmrc), expected, "{name}");
    }
}

#[test]
fn rewrites_only_versions() {
    let file = |[a, b, c, d]: [&str; 4]| {
        format!(
            "# é a\r\n[[route]]\r\ncommand = [ '/x/npx', # a\r\n \"--package={a}\", '-p', '{b}', 'a', '${{env:UNSET}}' ]\r\n\
             [[route]]\ncommand = ['/x/uvx', '--with=e==1', '''{c}''']\n[[route]]\ncommand = ['/x/uvx', '--from', '{d}', 'd']\n\
             [[route]]\ncommand = ['/x/npx', 'github:a/b']"
        )
    };
    let text = file(["a", "@s/b@^1", "c[x]", "d>=1"]);
    let written = written_packages(&text, Path::new("")).expect("TOML");
    let versions = Vec::from_iter(
        written.iter().map(|written| (written, Pin { version: "2.0.0".to_owned(), date: None })),
    );
    assert_eq!(rewrite_versions(&text, &versions), file(["a@2.0.0", "@s/b@2.0.0", "c[x]@2.0.0", "d==2.0.0"]));
}

#[test]
fn date_is_added_once_and_moves_unless_the_operator_has_chosen_it() {
    let file = |words: &str| format!("[[route]]\ncommand = [{words}]");
    for (old, new) in [
        (
            "'/x/npx', '-p', 'a', '-p', 'b', 'a'",
            r#"'/x/npx', "--before=DATE", '-p', 'a@2', '-p', 'b@2', 'a'"#,
        ),
        ("'/x/uv', 'tool', 'run', 'a'", r#"'/x/uv', 'tool', 'run', "--exclude-newer=DATE", 'a@2'"#),
        (
            "'/x/uvx', '--exclude-newer=2020-01-01T00:00:00Z', 'a@1'",
            r#"'/x/uvx', "--exclude-newer=DATE", 'a@2'"#,
        ),
        ("'/x/uvx', '--exclude-newer=7 days', 'a'", "'/x/uvx', '--exclude-newer=7 days', 'a@2'"),
    ] {
        let written = written_packages(&file(old), Path::new("")).expect("TOML");
        let pin = |written| (written, Pin { version: "2".to_owned(), date: Some(std::time::UNIX_EPOCH) });
        let text = rewrite_versions(&file(old), &Vec::from_iter(written.iter().map(pin)));
        assert_eq!(text, file(new).replace("DATE", "1970-01-01T00:00:00Z"));
    }
}

#[test]
fn identity_follows_variables_and_constraints() {
    let limits = tempfile::NamedTempFile::new().expect("a file");
    let identity = |env: &str| {
        let text = format!("[[route]]\ncommand = ['/x/uvx', 'a']\nenv = {{ {env} }}");
        written_packages(&text, Path::new("")).expect("TOML")[0].package.identity()
    };
    assert_eq!(identity(""), identity("UV_HTTP_TIMEOUT = '9', UV_INDEX_A_PASSWORD = 'b', KEY = 'c'"));
    assert_ne!(identity(""), identity("UV_FUTURE_SETTING = '1'"));
    let constraint = format!("UV_CONSTRAINT = {:?}", limits.path());
    let before = identity(&constraint);
    std::fs::write(&limits, "b<2").expect("writable");
    assert_ne!(identity(&constraint), before);
}

#[test]
fn inputs_follow_archives_and_settings_but_no_login() {
    let file = tempfile::Builder::new().suffix(".tgz").tempfile().expect("a file");
    let path = file.path().display();
    let inputs = |route: &str, content: &str| {
        std::fs::write(&file, content).expect("writable");
        let text = format!("[[route]]\npath = '/a'\ninstall = true\n{route}");
        let config = load(Some((Path::new("node.toml"), &text)), Flags::default()).expect("valid");
        config.routes[0]
            .command()
            .and_then(|command| command.package.as_ref()?.inputs.clone())
            .expect("known")
    };
    let archive = format!("command = ['/x/npx', 'file:{path}']");
    let npm = format!("command = ['/x/npx', '--userconfig={path}', 'a']");
    let uv = format!("command = ['/x/uvx', 'a']\nenv.UV_CONFIG_FILE = '{path}'");
    for (route, old, new, is_change) in [
        (&archive, "1", "2", true),
        (&npm, "registry=https://a", "registry=https://b", true),
        (&npm, "", "@team:registry=https://b", true),
        (&npm, "//a/:_authToken=1\nomit=dev", "; ours\nomit = dev\n//a/:_authToken=2\nfund=false", false),
        (&uv, "[[index]]\nurl = 'https://a'", "[[index]]\nurl = 'https://b'", true),
        (&uv, "index-url = 'https://u:1@a'", "index-url = 'https://u:2@a' # ours\nnative-tls = true", false),
    ] {
        assert_eq!(inputs(route, old) != inputs(route, new), is_change, "{new}");
    }
    // Installations store the digest, so another value would update every unpinned route.
    assert_eq!(inputs(&npm, "omit=dev"), "6fc854e9cb0fe87e");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn specs_end_their_arguments(line in "(npx|uvx)( (-y|-p|--|--from|--with=|--package=)?[aé@/:=.\\[]{0,5}){0,5}") {
        let Ok(package) = parse(&line) else { return Ok(()) };
        for spec in &package.specs {
            prop_assert!(line.split(' ').nth(spec.argument + 1).is_some_and(|word| word.ends_with(&spec.text)));
            prop_assert!(package.pinned(spec, "1").is_none_or(|pinned| pinned.ends_with('1')));
        }
    }
}
