//! Asks the user's own `npm` or `uv` for the version of a package. Runs none of the package's code.

use crate::runtime::{CliError, build_runtime};
use crate::timers::LOOKUP_TIME;
use anyhow::{Context, ensure};
use futures_util::{StreamExt, stream};
use ringway_config::{Manager, OwnCopy, Package, Pin, Spec, WrittenPackage, without_login};
use serde_json::Value;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::SystemTime;
use tokio::process::Command;

const CONCURRENT_MAX: usize = 8;

type Lookup<'a> = (&'a WrittenPackage, anyhow::Result<Found>);

pub(super) const UNDATED: &str =
    "its dependencies are not pinned, because its registry or the installer's settings allow no date";

pub(super) enum Found {
    InRegistry(Pin),
    /// A version would make the command run the registry's package of that name instead of this program.
    OwnCopy(PathBuf),
}

/// What a lookup does with an exact version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Exact {
    Keep,
    Update,
}

/// Returns the version that a spec names, unless it has none, a tag or a range.
pub(super) fn exact_version<'a>(package: &Package, spec: &'a Spec) -> Option<&'a str> {
    let version = package.split(spec)?.1.trim_start_matches(['@', '=', 'v', ' ']);
    let is_whole = package.manager == Manager::Uv || numbers(version).len() == 3;
    (is_version(version) && is_whole).then_some(version)
}

/// A final release is newer than its pre-releases.
pub(super) fn is_newer(version: &str, than: &str) -> bool {
    version != than && numbers(version) >= numbers(than)
}

fn is_version(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-+!".contains(c))
}

fn numbers(version: &str) -> Vec<u64> {
    let release = version.split(|c: char| !c.is_ascii_digit() && c != '.').next().unwrap_or_default();
    release.split('.').map_while(|part| part.parse().ok()).collect()
}

/// Finds the newest version of each package, within its tag or range if it has one.
pub(super) fn look_up_all(packages: Vec<&WrittenPackage>, exact: Exact) -> Result<Vec<Lookup<'_>>, CliError> {
    let now = SystemTime::now();
    let lookups = stream::iter(packages).map(|it| async move { (it, find(it, exact, now).await) });
    Ok(build_runtime()?.block_on(lookups.buffered(CONCURRENT_MAX).collect()))
}

async fn find(written: &WrittenPackage, exact: Exact, now: SystemTime) -> anyhow::Result<Found> {
    let WrittenPackage { package, spec, .. } = written;
    let undated = written.as_of(None);
    let (own_copy, version) = tokio::join!(find_own_copy(package), look_up(&undated, spec, exact));
    if let Some(program) = own_copy? {
        return Ok(Found::OwnCopy(program));
    }
    let version = version?;
    if !written.takes_date() {
        return Ok(Found::InRegistry(Pin { version, date: None }));
    }
    // uv takes nothing from an index without upload times, and the user's settings may have an earlier limit.
    let allows_date = look_up(&written.as_of(Some(now)), spec, exact).await.is_ok_and(|it| it == version);
    ensure!(
        allows_date || written.lacks_date(),
        "the registry has {version} only without the command's date"
    );
    Ok(Found::InRegistry(Pin { version, date: allows_date.then_some(now) }))
}

async fn find_own_copy(package: &Package) -> anyhow::Result<Option<PathBuf>> {
    let Some((program, arguments)) = package.own_copy_question(true) else { return Ok(None) };
    let mut command = Command::new(program);
    command.args(arguments).envs(&package.variables).stdin(Stdio::null()).kill_on_drop(true);
    command.current_dir(package.project_dir.as_deref().unwrap_or("/".as_ref()));
    let output = output_of(&mut command, package.manager).await?;
    ensure!(
        output.status.code() != Some(OwnCopy::UNKNOWN),
        "{} failed: {}",
        package.manager,
        cause_in(&output)
    );
    Ok(package.own_copy(&String::from_utf8_lossy(&output.stdout)).map(|copy| copy.program))
}

async fn look_up(package: &Package, spec: &Spec, exact: Exact) -> anyhow::Result<String> {
    let (name, range) = package.split(spec).context("it comes from no registry")?;
    let range = match (exact_version(package, spec), exact) {
        (Some(version), Exact::Keep) if package.manager == Manager::Uv => &format!("=={version}"),
        (Some(_), Exact::Update) => "",
        _ if range == "@latest" => "",
        _ => range,
    };
    let mut command = Command::new(&package.tool);
    // As for an installation, only an `.npmrc` of the working directory counts.
    let project = package.project_settings().and(package.project_dir.as_deref());
    command.envs(&package.variables).current_dir(project.unwrap_or("/".as_ref())).kill_on_drop(true);

    let version = match package.manager {
        // Unlike `npm view`, this chooses as an installation does, which prefers versions for this Node.js.
        Manager::Npm => {
            command.args([
                "pack",
                "--dry-run",
                "--ignore-scripts",
                "--json",
                "--prefer-online",
                "--fetch-retries=0",
            ]);
            let output =
                run(command.args(&package.options).args(["--", &format!("{name}{range}")]), package).await?;
            let found: Value = serde_json::from_str(&output).unwrap_or_default();
            found.get(0).unwrap_or(&found[name])["version"].as_str().map(str::to_owned)
        }
        Manager::Uv => {
            let others = package.options.iter().filter_map(|option| option.strip_prefix("--with="));
            // A URL or a path would be built, which runs its code.
            let others = Vec::from_iter(
                others.filter(|it| it.starts_with(char::is_alphanumeric) && !it.contains(['/', '@', '\n'])),
            );
            let requirements = format!("{name}{range}\n{}\n", others.join("\n"));
            ensure!(requirements.len() < 4_096, "its name is too long");
            let (input, mut writer) = std::io::pipe()?;
            writer.write_all(requirements.as_bytes())?;
            drop(writer);

            command.args(["pip", "compile", "-", "--only-binary=:all:", "--no-header", "--color=never"]);
            command.args(others.is_empty().then_some("--no-deps"));
            let options =
                package.options.iter().filter(|it| !it.starts_with("--with") && *it != "--no-build");
            let output = run(command.args(options).env("UV_NO_CACHE", "1").stdin(input), package).await?;
            let name = name.split('[').next().unwrap_or(name).replace(['_', '.'], "-").to_lowercase() + "==";
            output.split_whitespace().find_map(|word| word.strip_prefix(&name)).map(str::to_owned)
        }
    };
    version.filter(|version| is_version(version)).context("the registry has no such version")
}

async fn output_of(command: &mut Command, manager: Manager) -> anyhow::Result<Output> {
    let output = tokio::time::timeout(LOOKUP_TIME, command.output()).await;
    output
        .ok()
        .with_context(|| format!("{manager} has not answered within {LOOKUP_TIME:?}"))?
        .with_context(|| format!("can't run {manager}"))
}

async fn run(command: &mut Command, Package { manager, .. }: &Package) -> anyhow::Result<String> {
    let output = output_of(command, *manager).await?;
    ensure!(output.status.success(), "{manager} failed: {}", cause_in(&output));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn cause_in(output: &Output) -> String {
    let stderr = without_login(&String::from_utf8_lossy(&output.stderr)).replace("npm error ", "");
    Vec::from_iter(stderr.lines().map(str::trim).filter(|line| !line.contains("warn")).take(3)).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_version_is_exact() {
        for (launcher, spec, expected) in [
            ("npx", "@a/b@1.2.3-rc.1", Some("1.2.3-rc.1")),
            ("npx", "a@1.2", None),
            ("npx", "a@1.2.x", None),
            ("npx", "a@next", None),
            ("uvx", "a@1.2", Some("1.2")),
            ("uvx", "a==1.*", None),
            ("uvx", "a>=1", None),
        ] {
            let text = format!("[[route]]\ncommand = ['/absent/{launcher}', '{spec}']");
            let written = ringway_config::written_packages(&text, "".as_ref()).expect("TOML").remove(0);
            assert_eq!(exact_version(&written.package, &written.spec), expected, "{spec}");
        }
    }

    #[test]
    fn update_never_goes_back() {
        assert!(is_newer("1.10.0", "1.9.0") && is_newer("2.0.0", "2.0.0-rc.1"));
        assert!(!is_newer("1.9.0", "2.0.0rc1") && !is_newer("1.0", "1.0"));
    }
}
