use super::*;
use crate::{Config, ConfigErrors, Confinement, Flags, HiddenResources, WorkingDir, load};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::SystemTime;

const IN_CWD: &str = "command = 'sh'\ncwd = '/d/${caller:name}'";
const OTHER_ROUTE: &str = "[[route]]\npath = '/b'\ncommand = 'sh'";

/// Loads a node's next file, and sandboxes its commands on any system. In `settings`, `NAME` is `${caller:name}`.
fn reload(private: &HiddenResources, settings: &str) -> Result<Config, ConfigErrors> {
    let settings = settings.replace("NAME", "${caller:name}");
    let top = "sandbox = false\nstate_dir = '/tmp/no-such/state'\nauth.header = 'U'";
    let text = format!("{top}\n[[route]]\npath = '/a'\n{settings}");
    let flags = Flags { private: private.clone(), ..Flags::default() };
    let mut config = load(Some((Path::new("/base/node.toml"), &text)), flags)?;
    for route in &mut config.routes {
        let command = Arc::make_mut(Arc::make_mut(route).upstreams[0].program_mut().expect("a command"));
        command.is_sandboxed = true;
        command.has_read_only_home = true;
        // The file has no sandbox, and so no lists. This variable stands in for one.
        command.allowed_paths.writable.extend(command.env.get("WRITABLE").cloned());
    }
    Ok(config)
}

fn config(settings: &str) -> Result<Config, ConfigErrors> {
    reload(&HiddenResources::default(), settings)
}

fn command(config: &Config, index: usize) -> ChildCommand {
    (**config.routes[index].command().expect("a command")).clone()
}

fn launch(settings: &str, name: Option<&str>) -> Launch {
    let values = name.map(|name| ("caller:name".to_owned(), name.to_owned())).into_iter().collect();
    command(&config(settings).expect(settings), 0).launch(None, &values).expect(settings)
}

#[test]
fn name_is_encoded_only_in_paths() {
    for (text, expected, has_folder) in [
        ("/d/NAME", "/d/a~2Fb", true),
        ("--db=sqlite:////d/NAME/NAME.db?mode=rw", "--db=sqlite:////d/a~2Fb/a~2Fb.db?mode=rw", true),
        ("cd /d/NAME && x", "cd /d/a~2Fb && x", true),
        ("/d/NAME:/work", "/d/a~2Fb:/work", true),
        ("NAME", "a/b", false),
        ("https://host/users/NAME", "https://host/users/a/b", false),
        ("/NAME", "/a/b", false),
        ("/bin/greet NAME", "/bin/greet a/b", false),
    ] {
        let launch = launch(&format!("command = 'sh'\nenv.A = '{text}'"), Some("a/b"));
        let folders = Vec::from_iter(launch.private_folders.iter().map(|folder| folder.path.clone()));
        assert_eq!(launch.env["A"], expected);
        assert_eq!(folders, Vec::from_iter(has_folder.then(|| PathBuf::from("/d/a~2Fb"))), "{text}");
    }
}

#[test]
fn server_without_a_caller_gets_no_folder() {
    let settings = "command = ['sh', '/d/NAME']\ncwd = 'users/NAME'\nenv.A = '/d/NAME/a'";
    let ann = launch(settings, Some("ann"));
    assert_eq!((&*ann.arguments[0], ann.private_folders.len()), ("/d/ann", 2));
    assert_eq!(ann.cwd, WorkingDir::Path("/base/users/ann".into()));

    let probe = launch(settings, None);
    assert_eq!((&*probe.arguments[0], probe.env.get("A")), ("/d/~nobody", None));
    assert_eq!((probe.cwd, probe.private_folders), (WorkingDir::Home, Vec::new()));
}

#[test]
fn parent_is_hidden_on_all_routes() {
    let config = config(&format!("command = 'sh'\nenv.A = '/d/NAME'\n{OTHER_ROUTE}")).expect("valid");
    for index in [0, 1] {
        assert!(command(&config, index).server_sandbox().folder_parents.contains(Path::new("/d")));
    }
}

#[test]
fn refuses_folders_that_cannot_be_private() {
    for (settings, expected) in [
        ("command = 'sh'\nenv.A = '/d/NAME.db'", "the whole name of a folder"),
        ("command = ['sh', '/d/user-NAME']", "the whole name of a folder"),
        ("command = 'sh'\nenv.A = '/d/${header:x}/NAME'", "the same directory for all callers"),
        ("command = ['sh', '/d/NAME/${header:x}']", "${header:x} works only in env"),
        ("command = 'sh'\ncwd = '/d/NAME/${header:x}'", "${header:x} works only in env"),
        ("command = ['sh', '--user=NAME']", "and in a path"),
        ("command = '/d/NAME/server'", "works only in env"),
        ("command = './server'\ncwd = '/d/NAME'", "the program can't be in"),
        ("command = 'sh'\nenv.PYTHONPATH = '/d/NAME/lib'", "locates the server's code"),
        ("command = 'sh'\ncwd = '~/NAME'", "contains the node's home"),
        ("command = 'sh'\ncwd = '/tmp/no-such/state/users/NAME'", "overlaps state_dir"),
        ("command = ['sh', '/d/NAME', '/d/teams/NAME']", "contains the folders in /d/teams"),
        (&format!("{IN_CWD}\nstate = 'shared'"), "one process for all callers"),
        (&format!("{IN_CWD}\nauth = 'none'"), "needs auth"),
        (
            &format!("{IN_CWD}\nprotocol = 'mcp'\naffinity.header = 'K'\naffinity_per_caller = false"),
            "share a process",
        ),
    ] {
        let errors = config(settings).expect_err(settings).to_string();
        assert!(errors.contains(expected), "{settings}: {errors}");
    }
}

#[test]
fn warns_of_settings_that_share_the_folders() {
    let unsandboxed = config(IN_CWD).expect("valid").warnings.concat();
    assert!(unsandboxed.contains("not private: the servers of /a have no sandbox"), "{unsandboxed}");
    for (other, expected) in [
        ("env.WRITABLE = '/e'", None),
        ("env.A = '/d'", None),
        ("env.A = '/d/NAME/b'", None),
        ("env.WRITABLE = '/d'", Some("/b can't use /d,")),
        ("env.WRITABLE = '/d/common'", Some("/b can't use /d/common,")),
        ("cwd = '/d/NAME'\nauth.header = 'V'", Some("if their names are equal")),
    ] {
        let mut found = warnings(&config(&format!("{IN_CWD}\n{OTHER_ROUTE}\n{other}")).expect(other).routes);
        found.retain(|warning| warning.contains("not private") || warning.contains("hides"));
        assert_eq!(found.len(), usize::from(expected.is_some()), "{other}: {found:?}");
        assert!(found.concat().contains(expected.unwrap_or_default()), "{found:?}");
    }
}

#[test]
fn reload_narrows_if_it_adds_a_parent_or_removes_a_folder() {
    let plain = "command = 'sh'";
    let listed = "command = 'sh'\nenv.WRITABLE = '/d'";
    for (before, after, narrows) in [
        (listed, &*format!("{listed}\n{OTHER_ROUTE}\ncwd = '/d/NAME'"), true),
        (plain, &format!("{plain}\n{OTHER_ROUTE}\ncwd = '/d/NAME'"), false),
        (IN_CWD, plain, true),
        (IN_CWD, "command = ['sh', '/d/NAME/sheets']", false),
        (IN_CWD, &format!("{IN_CWD}\n{OTHER_ROUTE}\ncwd = '/d/NAME'"), false),
    ] {
        let private = HiddenResources::default();
        let held = command(&reload(&private, before).expect(before), 0);
        let sandbox = Some(held.server_sandbox());
        let confinement = Confinement { command: held.into(), sandbox, since: SystemTime::now() };
        let present = command(&reload(&private, after).expect(after), 0);
        assert_eq!(confinement.is_wider_than(&present), narrows, "{after}");
    }
}

#[test]
fn creating_a_folder_follows_no_link() -> std::io::Result<()> {
    let dir = tempfile::tempdir()?;
    let parent = dir.path().canonicalize()?.join("users");
    let arguments = ["a/b", "c/d.db", "../e"].map(|rest| format!("'{}/NAME/{rest}'", parent.display()));
    let create = |name| {
        launch(&format!("command = ['sh', {}]", arguments.join(",")), Some(name)).private_folders[0].create()
    };
    create("ann")?;
    assert!(parent.join("ann/a/b").is_dir() && parent.join("ann/c").is_dir());
    assert!(!parent.join("ann/c/d.db").exists() && !parent.join("e").exists());

    fs::remove_dir_all(parent.join("ann/a"))?;
    symlink(dir.path(), parent.join("ann/a"))?;
    create("ann")?;
    assert!(!dir.path().join("b").exists());

    symlink("ann", parent.join("bob"))?;
    assert_eq!(create("bob").expect_err("a link").raw_os_error(), Some(nix::libc::ELOOP));
    Ok(())
}
