//! Installs a package with `uv tool install`, which takes the options of `uvx`.

use super::installer::{InstallError, Installer};
use super::npm;
use super::store::{FILES, Receipt};
use ringway_config::{WorkingDir, in_node_home};
use ringway_state::remove_tree;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::{fs, io};
use walkdir::{DirEntry, WalkDir};

/// Servers can't write bytecode. With links, whoever can write uv's cache could change the installation.
const INSTALL: [&str; 5] = ["tool", "install", "--compile-bytecode", "--link-mode=copy", "--color=never"];
const RUN: [&str; 6] =
    ["tool", "run", "--no-cache", "--compile-bytecode", "--link-mode=copy", "--color=never"];
const COPY: &str = "import shutil, sys; shutil.copytree(sys.prefix, sys.argv[1], symlinks=True)";
const PYTHON_DIR: &str = "UV_PYTHON_INSTALL_DIR";
const TOOLS: &str = "tools";
/// Where libraries would run `npm install` at their first use, which a server can't. mcp-server-fetch needs this one.
const NPM_PROJECTS: [&str; 1] = ["site-packages/readabilipy/javascript"];

pub(super) async fn install(
    installer: &Installer<'_>,
    arguments: Vec<String>,
) -> Result<Receipt, InstallError> {
    match run(installer, &INSTALL, arguments.clone()).await {
        // `uv tool install` refuses a package without programs of its own, which `uvx` accepts.
        Err(error @ InstallError::Tool { .. }) => {
            copy_environment(installer, arguments).await.map_err(|_| error)?;
        }
        outcome => outcome?,
    }
    for project in installer.on_disk(|dir| Ok(find_npm_projects(&dir.join(FILES)))).await? {
        npm::install_dependencies(installer, project).await?;
    }
    Ok(installer.on_disk(|dir| inspect(&dir.join(FILES))).await?)
}

/// Keeps the environment that `uvx` would use, which is relocatable.
async fn copy_environment(installer: &Installer<'_>, mut arguments: Vec<String>) -> Result<(), InstallError> {
    let package = installer.package;
    let name =
        package.split(&package.specs[0]).and_then(|(name, _)| name.split('[').next()).unwrap_or("package");
    let target = installer.files().join(TOOLS).join(name.replace(['_', '.'], "-"));
    arguments.retain(|word| word != "--no-cache");
    arguments.iter_mut().filter(|word| *word == "--").for_each(|word| *word = "--from".to_owned());
    arguments.extend(["python", "-I", "-c", COPY, &target.to_string_lossy()].map(str::to_owned));
    run(installer, &RUN, arguments).await
}

async fn run(installer: &Installer<'_>, fixed: &[&str], arguments: Vec<String>) -> Result<(), InstallError> {
    let mut launch = installer.launch(&installer.package.tool, fixed, arguments);
    let [tools, links] = [TOOLS, "bin"].map(|name| installer.files().join(name).display().to_string());
    // Otherwise uv advises the operator to extend PATH.
    let path =
        launch.env.remove("PATH").or_else(|| std::env::var("PATH").ok()).unwrap_or_default() + ":" + &links;
    launch.env.extend([
        ("PATH".into(), path),
        ("UV_TOOL_DIR".into(), tools),
        ("UV_TOOL_BIN_DIR".into(), links),
    ]);
    // An image's home may be hidden at run time, so a new interpreter goes into the installation.
    let has_interpreters = std::env::var_os(PYTHON_DIR).is_some()
        || in_node_home(".local/share/uv/python".as_ref()).is_some_and(|dir| dir.exists());
    if installer.is_in_install_dir() && !has_interpreters {
        launch.env.entry(PYTHON_DIR.into()).or_insert(installer.files().join("python").display().to_string());
    }
    // Options may have relative paths.
    launch.cwd = installer.package.project_dir.clone().map_or(launch.cwd, WorkingDir::Path);
    installer.run(launch).await.map(drop)
}

/// Returns the name of the environment's interpreter, such as `python3.12`. `None` if that is gone.
pub(super) fn runtime(bin: &Path) -> Option<String> {
    Some(bin.join("python").canonicalize().ok()?.file_name()?.to_string_lossy().into_owned())
}

fn find_npm_projects(files: &Path) -> Vec<PathBuf> {
    let paths = WalkDir::new(files).into_iter().flatten().map(DirEntry::into_path);
    paths.filter(|path| NPM_PROJECTS.iter().any(|project| path.ends_with(project))).collect()
}

fn inspect(files: &Path) -> io::Result<Receipt> {
    let mut entries = fs::read_dir(files.join(TOOLS))?.flatten();
    let tool = entries.find(|entry| entry.path().join("pyvenv.cfg").exists());
    let tool = tool.ok_or_else(|| io::Error::other("uv has created no environment"))?;
    remove_tree(&tool.path().join("uv-receipt.toml")); // servers could read an index's credentials there

    let name = tool.file_name().to_string_lossy().into_owned();
    let bin = PathBuf::from_iter([TOOLS, &name, "bin"]);
    let packages = vec![(name.clone(), version(&tool.path(), &name).unwrap_or_default())];
    Ok(Receipt {
        packages,
        runtime: runtime(&files.join(&bin)),
        bin,
        default_program: Some(name),
        ..Receipt::default()
    })
}

/// Reads `lib/python*/site-packages/NAME-VERSION.dist-info`.
fn version(environment: &Path, package: &str) -> Option<String> {
    WalkDir::new(environment.join("lib")).max_depth(3).into_iter().flatten().find_map(|entry| {
        let (name, version) = entry.file_name().to_str()?.strip_suffix(".dist-info")?.rsplit_once('-')?;
        name.replace(['_', '.'], "-").eq_ignore_ascii_case(package).then(|| {
            let origin = fs::read(entry.path().join("direct_url.json")).unwrap_or_default();
            let origin: Value = serde_json::from_slice(&origin).unwrap_or_default();
            origin["vcs_info"]["commit_id"]
                .as_str()
                .map_or(version.to_owned(), |commit| format!("{version}#{commit}"))
        })
    })
}
