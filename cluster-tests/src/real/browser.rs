//! Controls a single-page browser for dashboard tests, through `clients/browser/drive.mjs`.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::{Node, chromium, http, prepared, process};

/// The driver limits each step to 20 s. The rest allows for browser startup.
const STEP_DEADLINE: Duration = Duration::from_secs(60);

/// The viewport size and color scheme of a page.
#[derive(Debug, Clone, Copy)]
pub struct Viewport {
    pub width: u32,
    pub height: u32,
    pub dark: bool,
    /// Device pixel ratio.
    pub scale: u32,
}

impl Viewport {
    pub const DESKTOP: Viewport = Viewport { width: 1280, height: 960, dark: false, scale: 1 };
    pub const DESKTOP_DARK: Viewport = Viewport { dark: true, ..Viewport::DESKTOP };
    /// The narrowest phone screen in common use.
    pub const PHONE: Viewport = Viewport { width: 360, height: 780, dark: false, scale: 2 };
}

/// A running browser, killed on drop.
#[derive(Debug)]
pub struct Browser {
    _child: Child,
    stdin: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
}

impl Browser {
    pub async fn start() -> anyhow::Result<Browser> {
        let npm = prepared::npm("browser")?;
        let program = prepared::program("chromium")?;
        let mut command = Command::new("node");
        command.arg(npm.dir.join("drive.mjs")).arg(program).args(chromium::FLAGS);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        process::die_with_parent(&mut command);
        let mut child = command.spawn().context("starting the browser's driver")?;
        let stdin = child.stdin.take().context("no stdin")?;
        let stdout = child.stdout.take().context("no stdout")?;
        Ok(Browser { _child: child, stdin, responses: BufReader::new(stdout).lines() })
    }

    /// Replaces the open page with `url` in a fresh browser context.
    pub async fn open(&mut self, url: &str, viewport: Viewport) -> anyhow::Result<()> {
        self.open_with_token(url, viewport, None).await
    }

    /// Opens a page of a node's dashboard, with the node's generated token entered already.
    pub async fn open_dashboard(
        &mut self,
        node: &Node,
        path: &str,
        viewport: Viewport,
    ) -> anyhow::Result<()> {
        let token = http::generated_token(&node.admin_url("")).await?;
        self.open_with_token(&node.admin_url(path), viewport, Some(&token)).await
    }

    pub async fn open_with_token(
        &mut self,
        url: &str,
        viewport: Viewport,
        token: Option<&str>,
    ) -> anyhow::Result<()> {
        let scheme = if viewport.dark { "dark" } else { "light" };
        let Viewport { width, height, scale, .. } = viewport;
        let page = json!({
            "url": url, "width": width, "height": height, "scheme": scheme, "scale": scale, "token": token,
        });
        let status = self.send_command("open", page).await?;
        ensure!(status == 200, "{url} answered {status}");
        Ok(())
    }

    /// Returns a consistent snapshot of the dashboard's displayed values and the API responses behind them.
    pub async fn figures(&mut self) -> anyhow::Result<Value> {
        self.send_command("figures", json!({})).await
    }

    /// Evaluates a JavaScript expression in the page.
    pub async fn evaluate(&mut self, of: &str) -> anyhow::Result<Value> {
        self.send_command("value", json!({"of": of})).await
    }

    /// Returns the text of the element matching `selector`, or `None` if it is not visible.
    pub async fn text(&mut self, selector: &str) -> anyhow::Result<Option<String>> {
        let of = format!(
            "(() => {{ const found = document.querySelector({selector:?}); \
             return found && found.checkVisibility() ? found.textContent : null; }})()"
        );
        Ok(self.evaluate(&of).await?.as_str().map(str::to_owned))
    }

    pub async fn fill(&mut self, selector: &str, text: &str) -> anyhow::Result<()> {
        self.send_command("fill", json!({"selector": selector, "text": text})).await.map(drop)
    }

    pub async fn click(&mut self, selector: &str) -> anyhow::Result<()> {
        self.send_command("click", json!({"selector": selector})).await.map(drop)
    }

    /// Presses one key, such as `Tab`.
    pub async fn press(&mut self, key: &str) -> anyhow::Result<()> {
        self.send_command("press", json!({"key": key})).await.map(drop)
    }

    /// Types `text` into the focused element.
    pub async fn type_text(&mut self, text: &str) -> anyhow::Result<()> {
        self.send_command("keys", json!({"text": text})).await.map(drop)
    }

    /// Saves a screenshot of the viewport.
    pub async fn screenshot(&mut self, path: &std::path::Path) -> anyhow::Result<()> {
        self.send_command("screenshot", json!({"path": path, "whole": false})).await.map(drop)
    }

    /// Runs axe-core for WCAG 2.1 A and AA. Returns the violations and the number of passed rules.
    pub async fn check_accessibility(&mut self) -> anyhow::Result<(Vec<String>, u64)> {
        let found = self.send_command("axe", json!({})).await?;
        Ok((texts(&found["broken"]), found["passed"].as_u64().context("no count")?))
    }

    /// Returns the page's errors, cross-origin requests and CSP violations since it was opened.
    pub async fn page_errors(&mut self) -> anyhow::Result<Vec<String>> {
        Ok(texts(&self.send_command("troubles", json!({})).await?))
    }

    async fn send_command(&mut self, command: &str, mut args: Value) -> anyhow::Result<Value> {
        args["command"] = command.into();
        let exchange = async {
            self.stdin.write_all(format!("{args}\n").as_bytes()).await?;
            anyhow::Ok(self.responses.next_line().await?)
        };
        let line = match tokio::time::timeout(STEP_DEADLINE, exchange).await {
            Ok(line) => line?.with_context(|| format!("the browser ended at {args}"))?,
            Err(_) => bail!("the browser has not done this within {STEP_DEADLINE:?}: {args}"),
        };
        let mut answer: Value = serde_json::from_str(&line).with_context(|| format!("no JSON: {line}"))?;
        match answer["error"].as_str() {
            Some(error) => bail!("{args}: {error}"),
            None => Ok(answer["value"].take()),
        }
    }
}

fn texts(list: &Value) -> Vec<String> {
    let list = list.as_array().map(Vec::as_slice).unwrap_or_default();
    list.iter().filter_map(|text| text.as_str().map(str::to_owned)).collect()
}
