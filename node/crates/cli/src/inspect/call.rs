//! `ringway call`: calls one tool.

use super::target::TargetArgs;
use crate::connector::{McpClient, close, with_timeout};
use crate::query::print_json;
use crate::runtime::CliError;
use crate::survey::{Gateway, Listing, route_with_tool};
use crate::table::print_line;
use crate::tool_call::UnresolvedCall;
use clap::Args;
use ringway_client::{is_refusal, result_text};
use ringway_text::escape_unprintable;
use serde_json::Value;
use std::io::{self, IsTerminal};

#[derive(Debug, Args)]
pub(crate) struct CallArgs {
    /// A route's URL or path (optional), the tool, and its arguments as KEY=VALUE or a JSON object
    #[arg(value_name = "WORD")]
    words: Vec<String>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(crate) fn run(CallArgs { words, target }: &CallArgs) -> Result<(), CliError> {
    let (route, words) = match words.split_first() {
        Some((first, rest)) if is_route(first) => (Some(first), rest),
        _ => (None, &words[..]),
    };
    if target.settings {
        return target.print_settings(route);
    }
    let words = UnresolvedCall::parse(words)?
        .ok_or_else(|| CliError::usage("name a tool; `ringway tools` lists them"))?;
    target.run(route, async |gateway, paths| {
        let listings = if paths.len() > 1 { gateway.survey(paths, |_| ()).await } else { Vec::new() };
        let path = if let [path] = paths { path } else { &route_with_tool(&listings, &words)?.path };
        let (listing, client) = gateway.open(path, &listings).await;
        let mut client = client.ok_or_else(|| CliError::failure(listing.failures().collect::<String>()))?;
        let result = call(gateway, &mut client, &[listing], &words).await;
        close(&mut client).await;
        print(&result?, target.client.json)
    })
}

/// Tells a path or an address from a tool's name, which may contain a slash too.
fn is_route(word: &str) -> bool {
    word.split_once('/').is_some_and(|(host, _)| host.is_empty() || host.contains(':'))
}

async fn call(
    gateway: &Gateway,
    client: &mut McpClient,
    listings: &[Listing],
    words: &UnresolvedCall,
) -> Result<Value, CliError> {
    let listing = route_with_tool(listings, words)?;
    let call = words.resolve(&listing.tools)?;
    match with_timeout(gateway.connector.timeout, client.call_tool(&call.tool, &call.arguments)).await {
        Ok(result) => Ok(result),
        Err(error) => Err(CliError::failure(gateway.explain(&error, &listing.path).await)),
    }
}

fn print(result: &Value, is_json: bool) -> Result<(), CliError> {
    if is_json {
        print_json(result)?;
    } else if io::stdout().is_terminal() {
        for line in result_text(result).lines() {
            print_line(&escape_unprintable(&line.replace('\t', "    ")));
        }
    } else {
        print_line(&result_text(result));
    }

    // The command does not repeat a refused call, since the call may rely on what the former server held.
    if is_refusal(result) {
        return Err(CliError::failure(
            "the call was not run, because the server was replaced; the next call will run",
        ));
    }
    if result["isError"] == true { Err(CliError::failure("the tool reported an error")) } else { Ok(()) }
}
