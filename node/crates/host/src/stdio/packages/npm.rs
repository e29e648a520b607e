//! Installs a package as `npx` does: as the dependency of an empty project.

use super::installer::{InstallError, Installer};
use super::store::{FILES, Receipt};
use ringway_config::{Launch, WorkingDir};
use ringway_state::remove_tree;
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Overrides the operator's settings that would change the layout. npm's own pauses would delay an error by 70 s.
const INSTALL: [&str; 12] = [
    "install",
    "--global=false",
    "--save",
    "--save-prod",
    "--package-lock",
    "--lockfile-version=3",
    "--no-audit",
    "--no-fund",
    "--logs-max=0",
    "--no-update-notifier",
    "--fetch-retry-mintimeout=1000",
    "--fetch-retry-maxtimeout=3000",
];
/// These may have a registry's credentials.
const LOCK_FILES: [&str; 2] = ["package-lock.json", "node_modules/.package-lock.json"];

pub(super) async fn install(
    installer: &Installer<'_>,
    arguments: Vec<String>,
) -> Result<Receipt, InstallError> {
    let settings = installer.package.project_settings();
    let mut launch = installer.launch(&installer.package.tool, &INSTALL, arguments);
    let manifest = json!({ "allowScripts": take_allowed_scripts(&mut launch) }).to_string();
    let create_project = move |dir: &Path| {
        settings.map(|file| std::os::unix::fs::symlink(file, dir.join(FILES).join(".npmrc"))).transpose()?;
        fs::write(dir.join(FILES).join("package.json"), manifest)
    };
    installer.on_disk(create_project).await?;
    installer.run(launch).await?;

    let (mut receipt, has_addons) = installer.on_disk(|dir| inspect(&dir.join(FILES))).await?;
    if has_addons {
        receipt.runtime = Some(runtime(installer).await?);
    }
    Ok(receipt)
}

/// Removes the setting `allow-scripts`, which npm 12 takes from `npx`, but in a project only from `package.json`.
fn take_allowed_scripts(launch: &mut Launch) -> Map<String, Value> {
    const OPTION: &str = "--allow-scripts=";
    let options = launch.arguments.extract_if(.., |word| word.starts_with(OPTION));
    let mut lists = Vec::from_iter(options.map(|option| option[OPTION.len()..].to_owned()));
    for name in ["npm_config_allow_scripts", "NPM_CONFIG_ALLOW_SCRIPTS"] {
        let value = launch.env.remove(name).or_else(|| std::env::var(name).ok());
        launch.withheld.insert(name.to_owned());
        if lists.is_empty() {
            lists.extend(value);
        }
    }
    let names = lists.iter().flat_map(|list| list.split([',', '\n'])).map(str::trim);
    names.filter(|name| !name.is_empty()).map(|name| (name.to_owned(), true.into())).collect()
}

/// Completes a project inside a Python package, which works without Node.js too.
pub(super) async fn install_dependencies(
    installer: &Installer<'_>,
    project: PathBuf,
) -> Result<(), InstallError> {
    let mut launch = installer.launch("npm".as_ref(), &INSTALL, vec!["--omit=dev".to_owned()]);
    take_allowed_scripts(&mut launch);
    launch.cwd = WorkingDir::Path(project.clone());
    match installer.run(launch).await {
        Ok(_) | Err(InstallError::NoTool(_)) => {}
        Err(error) => return Err(error),
    }
    let remove_locks = move |_: &Path| {
        LOCK_FILES.iter().for_each(|name| remove_tree(&project.join(name)));
        Ok(())
    };
    Ok(installer.on_disk(remove_locks).await?)
}

/// Returns the version of Node.js's interface for native addons.
pub(super) async fn runtime(installer: &Installer<'_>) -> Result<String, InstallError> {
    let launch = installer.launch("node".as_ref(), &["--print", "process.versions.modules"], Vec::new());
    Ok(String::from_utf8_lossy(&installer.run(launch).await?).trim().to_owned())
}

/// Describes the installation, and returns whether it has native addons.
fn inspect(files: &Path) -> io::Result<(Receipt, bool)> {
    let lock: Value = serde_json::from_slice(&fs::read(files.join("package-lock.json"))?)?;
    // Servers can read the installation, and these files may have credentials.
    for name in [".npmrc", "package.json"].into_iter().chain(LOCK_FILES) {
        remove_tree(&files.join(name));
    }

    let mut receipt = Receipt { bin: "node_modules/.bin".into(), ..Receipt::default() };
    for name in keys(&lock["packages"][""]["dependencies"]) {
        let entry = &lock["packages"][format!("node_modules/{name}")];
        let commit =
            entry["resolved"].as_str().and_then(|url| Some(&url[url.rfind('#')?..])).unwrap_or_default();
        receipt
            .packages
            .push((name.clone(), format!("{}{commit}", entry["version"].as_str().unwrap_or_default())));
        receipt.default_program = default_program(entry["name"].as_str().unwrap_or(name), &entry["bin"]);
    }
    Ok((receipt, keys(&lock["packages"]).any(|path| files.join(path).join("binding.gyp").exists())))
}

/// As documented for `npx`: the only program, or else the one that is named after the package.
fn default_program(package: &str, programs: &Value) -> Option<String> {
    let first = keys(programs).next()?;
    let are_aliases = keys(programs).all(|name| programs[name] == programs[first]);
    keys(programs).find(|name| are_aliases || package.rsplit('/').next() == Some(name)).cloned()
}

fn keys(object: &Value) -> impl Iterator<Item = &String> {
    object.as_object().into_iter().flat_map(|object| object.keys())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowed_scripts_move_into_the_manifest() {
        let env = [("npm_config_allow_scripts".to_owned(), "a, @b/c".to_owned())].into();
        let mut launch = Launch { env, ..Launch::default() };
        assert_eq!(json!(take_allowed_scripts(&mut launch)), json!({ "a": true, "@b/c": true }));
        launch.arguments.push("--allow-scripts=d".to_owned());
        assert_eq!(json!(take_allowed_scripts(&mut launch)), json!({ "d": true }));
        assert!(launch.env.is_empty() && launch.arguments.is_empty());
    }

    #[test]
    fn chooses_the_program_as_npx_does() {
        for (programs, expected) in [
            (json!({"a": "1.js", "b": "1.js"}), Some("a")),
            (json!({"a": "1.js", "server": "2.js"}), Some("server")),
            (json!({"a": "1.js", "b": "2.js"}), None),
            (Value::Null, None),
        ] {
            assert_eq!(default_program("@team/server", &programs).as_deref(), expected);
        }
    }
}
