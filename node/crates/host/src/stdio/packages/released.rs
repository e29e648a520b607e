//! Pins how 0.6.0 and 0.7.0 store an installation. After a change, nodes would install again, perhaps another version.

use super::store::{Installation, Receipt, User, key, remove_unused};
use ringway_config::{Package, Route};
use serde_json::{Value, json};
use std::sync::Arc;
use std::{fs, io};

const NPX: &str = "['/absent/npx', '-y', 'notes@1', 'argument']";
const NPX_KEY: &str = "db1f6bc3badf94c894c4";
const RECEIPT: &str =
    r#"{"packages":[["notes","1.2.3"]],"bin":"node_modules/.bin","default_program":"notes","runtime":"a"}"#;

fn route(command: &str) -> Arc<Route> {
    let text = format!("[[route]]\npath = '/notes'\ninstall = true\ncommand = {command}");
    let mut config =
        ringway_config::load(Some(("a.toml".as_ref(), &text)), Default::default()).expect("valid");
    config.routes.remove(0)
}

fn package(command: &str) -> Arc<Package> {
    route(command).command().and_then(|command| command.package.clone()).expect("a package")
}

#[test]
fn packages_keep_their_folders() {
    let uvx = "['/absent/uvx', '--python', '3.12', '--with', 'extra', 'notes==1']";
    assert_eq!([NPX, uvx].map(|command| key(&package(command))), [NPX_KEY, "329da62c8b5518cf4c2b"]);
}

#[test]
fn installer_variables_keep_their_folder() {
    let uvx = "['/absent/uvx', 'notes==1']\nenv.UV_RESOLUTION = 'lowest'";
    assert_eq!(key(&package(uvx)), "d97127158f10d1f31549");
}

#[test]
fn receipt_keeps_its_mark_of_a_whole_key() {
    let receipt = Receipt { has_whole_key: true, ..Receipt::default() };
    assert_eq!(json!(receipt)["has_whole_key"], true);
}

#[test]
fn installation_keeps_its_layout() -> io::Result<()> {
    let state_dir = tempfile::tempdir()?;
    let dir = state_dir.path().join("installed").join(NPX_KEY);
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("receipt.json"), RECEIPT)?;

    let installation = Installation::open(&dir)?.expect("a whole installation");
    assert_eq!(json!(installation.receipt), serde_json::from_str::<Value>(RECEIPT)?);
    let program = installation.program(&package(NPX))?;
    assert_eq!(program.bin.join(program.name), dir.join("files/node_modules/.bin/notes"));

    remove_unused(state_dir.path(), "ringway", &[User { route: route(NPX), is_working: true }]);
    assert!(dir.join("users/ringway.cc70bfac").exists());
    Ok(())
}
