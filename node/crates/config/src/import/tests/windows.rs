//! Tests of entries that were written on Windows.

use super::{convert_server, routes};
use serde_json::json;

#[test]
fn command_runs_as_its_user_meant_it() {
    for (written, expected) in [
        (json!(["cmd", "/c", "npx", "-y", "server"]), json!(["npx", "-y", "server"])),
        (json!(["cmd /c npx -y server"]), json!(["npx", "-y", "server"])),
        (json!([r"C:\Windows\System32\CMD.EXE", "/d", "/s", "/C", "uvx server"]), json!(["uvx", "server"])),
        (json!(["cmd", "/c", "x.cmd", "https://h/?a=%C3%A9^&b"]), json!(["x", "https://h/?a=%C3%A9&b"])),
        (json!([r"C:\Program Files\nodejs\npx.cmd", "server"]), json!(["npx", "server"])),
        (json!([r"C:\Python313\python.exe", "-m", "server"]), json!(["python3", "-m", "server"])),
        (json!(["py", "-3", "-m", "server"]), json!(["python3", "-m", "server"])),
        (json!(["wsl.exe", "-d", "Ubuntu", "-e", "uvx", "server"]), json!(["uvx", "server"])),
        (json!(["node", r"${workspaceFolder}\dist\a.js"]), json!(["node", "/project/dist/a.js"])),
        (
            json!(["x", r"CORP\ann", r"a\.js", r".\d+", "%draft%"]),
            json!(["x", r"CORP\ann", r"a\.js", r".\d+", "%draft%"]),
        ),
    ] {
        assert_eq!(routes(&convert_server(&json!({ "command": written })))[0]["command"], expected);
    }
}

#[test]
fn entry_from_another_system_stays_as_it_is() {
    let command =
        json!(["/usr/bin/cmd", r".\k3j", r".\.log", "%ERROR%", r"a:\b9", r"\\d+\\w", r"\\nas\share"]);
    assert_eq!(routes(&convert_server(&json!({ "command": command })))[0]["command"], command);
}

#[test]
fn doubtful_backslash_gets_a_warning() {
    let imported = convert_server(&json!({ "command": ["uv.exe", "--directory", r"src\server"] }));
    assert!(imported.warnings.concat().contains("argument 2 has a backslash"), "{:?}", imported.warnings);
}

#[test]
fn variables_of_windows_are_left_out() {
    let entry =
        json!({ "command": "x.cmd", "env": { "AppData": r"C:\Users\a", "PATH": "%PATH%", "A": r".\a" } });
    let imported = convert_server(&entry);
    assert_eq!(routes(&imported)[0]["env"].as_object().map(|env| env.len()), Some(1));
    assert!(
        imported.toml.contains("AppData was left out") && !imported.toml.contains('\\'),
        "{}",
        imported.toml
    );
}

#[test]
fn what_has_no_translation_says_what_to_write() {
    for (entry, place, remedy) in [
        (
            json!({ "command": ["docker", "--mount", r"type=bind,src=C:\hidden,dst=/a"] }),
            "argument 2",
            "write the path",
        ),
        (json!({ "command": ["x", "--dir=D:/hidden"] }), "argument 1", "write the path"),
        (json!({ "command": ["x.exe", r"\\nas\hidden"] }), "argument 1", "write the path"),
        (json!({ "command": r"C:\hidden\.venv\Scripts\python.exe" }), "the command", "write the path"),
        (json!({ "command": "x", "env": { "FILE": r"C:\hidden.json" } }), "env.FILE", "write the path"),
        (json!({ "command": "x", "cwd": r"C:\hidden" }), "cwd", "write the path"),
        (json!({ "command": ["x", r"%USERPROFILE%\hidden"] }), "argument 1", "write ${env:NAME}"),
        (json!({ "command": ["cmd", "/c", "set A=hidden && x"] }), "cmd", "write the program"),
        (json!({ "command": "hidden.bat" }), "cmd", "write the program"),
        (json!({ "command": ["wsl", "--", "A=hidden", "x"] }), "wsl", "write the program"),
        (json!({ "command": ["x", "sqlite:///C:/hidden.db"] }), "argument 1", "write the path"),
        (json!({ "command": ["x", r"${env:USERPROFILE}\hidden"] }), "argument 1", "${userHome}"),
        (json!({ "command": ["powershell", "-File", "hidden.ps1"] }), "powershell", "write the program"),
    ] {
        let imported = convert_server(&entry);
        assert_eq!(routes(&imported), json!([{ "path": "/z", "command": ["z"] }]));
        let warning = &imported.warnings[0];
        assert!(
            warning.contains(place) && warning.contains(remedy) && !warning.contains("hidden"),
            "{warning}"
        );
    }
}
