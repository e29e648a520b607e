//! `ringway tools`: lists the tools of routes.

use super::target::TargetArgs;
use crate::query::print_json;
use crate::runtime::CliError;
use crate::survey::Listing;
use crate::table::{self, print_line};
use clap::Args;
use ringway_client::Tool;
use ringway_text::{escape_unprintable, join_list};
use serde_json::{Value, json};

const DESCRIPTION_LEN_MAX: usize = 60;

#[derive(Debug, Args)]
pub(crate) struct ToolsArgs {
    /// A route's URL or path [default: all routes of --config or ./ringway.toml, or http://127.0.0.1:8080/mcp]
    route: Option<String>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(crate) fn run(ToolsArgs { route, mut target }: ToolsArgs) -> Result<(), CliError> {
    if route.is_none() {
        target.default_to_file();
    }
    if target.settings {
        return target.print_settings(route.as_ref());
    }
    target.run(route.as_ref(), async |gateway, paths| {
        let on_listing: fn(&Listing) = if target.client.json { |_| () } else { print };
        let listings = gateway.survey(paths, on_listing).await;
        if target.client.json {
            print_json(&json!({ "routes": listings.iter().map(to_json).collect::<Value>() }))?;
        }
        let has_failed =
            listings.iter().any(|listing| listing.failures().chain(listing.conflicts()).next().is_some());
        if has_failed { Err(CliError::Reported) } else { Ok(()) }
    })
}

fn print(listing: &Listing) {
    print_line(&listing.to_string());
    for member in &listing.members {
        print_line(&format!("  member {}", member.listing));
    }
    let mut rows = vec![["", "TOOL", "MEMBER", "ARGUMENTS", "DESCRIPTION"].map(str::to_owned).to_vec()];
    for tool in &listing.tools {
        let cells =
            ["", tool.name(), &listing.providers(tool).join(" or "), &argument_names(tool), &summary(tool)];
        rows.push(cells.map(|cell| escape_unprintable(cell).into_owned()).to_vec());
    }
    if listing.members.is_empty() {
        for row in &mut rows {
            row.remove(2);
        }
    }
    if !listing.tools.is_empty() {
        table::print(&rows);
    }
    for conflict in listing.conflicts() {
        print_line(&format!("  FAILED: {}", escape_unprintable(&conflict)));
    }
    print_line("");
}

/// Lists a tool's arguments, with the optional ones in brackets.
fn argument_names(tool: &Tool) -> String {
    let is_required = |name: &str| {
        tool.schema()["required"].as_array().into_iter().flatten().any(|required| required == name)
    };
    let properties = tool.schema()["properties"].as_object().into_iter().flatten();
    join_list(properties.map(|(name, _)| if is_required(name) { name.clone() } else { format!("[{name}]") }))
}

fn summary(tool: &Tool) -> String {
    let line = tool.0["description"].as_str().and_then(|text| text.trim().lines().next()).unwrap_or_default();
    let ellipsis = if line.chars().count() > DESCRIPTION_LEN_MAX { "..." } else { "" };
    format!("{line:.DESCRIPTION_LEN_MAX$}{ellipsis}")
}

fn to_json(listing: &Listing) -> Value {
    let tools = listing.tools.iter().map(|tool| {
        let mut definition = tool.0.clone();
        if let [member] = listing.providers(tool)[..] {
            definition["member"] = member.into();
        }
        definition
    });
    json!({
        "route": listing.path,
        "error": listing.error,
        "conflicts": listing.conflicts().collect::<Value>(),
        "protocol": listing.revision,
        "start_s": listing.error.is_none().then_some(listing.start_time.as_secs_f64()),
        "tools": tools.collect::<Value>(),
        "members": listing.members.iter().map(|member| to_json(&member.listing)).collect::<Value>(),
    })
}
