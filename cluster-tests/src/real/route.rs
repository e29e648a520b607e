//! A builder for the `[[route]]` tables of a config file, used with `Plan::routes`.

use std::fmt::{self, Display};

/// One `[[route]]` table.
#[derive(Debug, Clone)]
pub struct Route {
    path: String,
    /// The keys other than `path`, as TOML lines.
    lines: Vec<String>,
}

impl Route {
    /// Creates a route at `/mcp` to HTTP upstreams.
    pub fn upstreams(urls: &[String]) -> Route {
        Route::with_backend(format!("upstream = {}", array(urls)))
    }

    /// Creates a route at `/mcp` to one HTTP upstream.
    pub fn upstream(url: &str) -> Route {
        Route::upstreams(&[url.to_owned()])
    }

    /// Creates a route without affinity to a service that need not be an MCP server.
    pub fn plain(path: &str, url: &str) -> Route {
        Route::upstream(url).at(path).text("affinity", "none")
    }

    /// Creates a route at `/mcp` to a stdio server, with one child process per session.
    pub fn command(words: &[String]) -> Route {
        Route::with_backend(format!("command = {}", array(words)))
    }

    /// Creates a route at `/mcp` that merges other routes, each given by its path and prefix.
    pub fn merge(members: &[(&str, &str)]) -> Route {
        let member = |(path, prefix): &(&str, &str)| {
            format!("{{ route = {}, prefix = {} }}", quoted(path), quoted(prefix))
        };
        Route::with_backend(format!(
            "merge = [{}]",
            members.iter().map(member).collect::<Vec<_>>().join(", ")
        ))
    }

    fn with_backend(line: String) -> Route {
        Route { path: "/mcp".to_owned(), lines: vec![line] }
    }

    pub fn at(mut self, path: &str) -> Route {
        path.clone_into(&mut self.path);
        self
    }

    /// Sets a string key, such as `on_loss`, `transport` or `idle_timeout`.
    pub fn text(self, key: &str, value: &str) -> Route {
        self.toml(key, &quoted(value))
    }

    /// Sets a numeric key, such as `max_sessions`.
    pub fn number(self, key: &str, value: usize) -> Route {
        self.toml(key, &value.to_string())
    }

    /// Sets the environment of the route's child processes.
    pub fn env(self, variables: &[(&str, &str)]) -> Route {
        self.table("env", variables)
    }

    /// Sets a key to a table of strings, such as `headers`.
    pub fn table(self, key: &str, texts: &[(&str, &str)]) -> Route {
        let pairs: Vec<String> =
            texts.iter().map(|(name, value)| format!("{} = {}", quoted(name), quoted(value))).collect();
        self.toml(key, &format!("{{ {} }}", pairs.join(", ")))
    }

    /// Sets a key to a raw TOML value.
    pub fn toml(mut self, key: &str, value: &str) -> Route {
        self.lines.push(format!("{key} = {value}"));
        self
    }

    /// Gives the command a variable of its node.
    pub fn pass_env(self, name: &str) -> Route {
        self.text("pass_env", name)
    }

    /// Routes all sessionless requests of a principal to the same node.
    pub fn principal_affinity(self) -> Route {
        self.toml("affinity", "{ principal = true }")
    }
}

impl Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "[[route]]\npath = {}", quoted(&self.path))?;
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

fn array(words: &[String]) -> String {
    format!("[{}]", words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(", "))
}

/// Quotes `text` as a TOML basic string, which uses the same escapes as JSON.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_route_as_toml_table() {
        let words = ["sh", "-c", "echo \"hi\""].map(str::to_owned);
        let route = Route::command(&words).at("/x").number("max_sessions", 3).env(&[("A", "1")]);
        assert_eq!(
            route.text("on_loss", "expire").to_string(),
            "[[route]]\npath = \"/x\"\ncommand = [\"sh\", \"-c\", \"echo \\\"hi\\\"\"]\nmax_sessions = 3\n\
             env = { \"A\" = \"1\" }\non_loss = \"expire\"\n"
        );
    }
}
