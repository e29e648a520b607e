//! Decides which part of a changed route waits for proof that its server starts.
//!
//! A *recipe* is what a route runs: its command line, variables, working directory and save tools. All other settings
//! apply at once, because they may take access away.

use super::{ChildCommand, Home, HomeMode, Route, Upstream};
use std::sync::Arc;

impl ChildCommand {
    pub fn has_recipe_of(&self, other: &Self) -> bool {
        fn recipe(command: &ChildCommand) -> impl PartialEq {
            let ChildCommand { program, arguments, package, env, env_file, cwd, state_tools, .. } = command;
            (program, arguments, package, env, env_file, cwd, state_tools)
        }
        recipe(self) == recipe(other)
    }
}

impl Route {
    /// Returns this route with the recipe of `previous`. `None` if both have the same recipe, or if the previous one
    /// can't run under this route's `state`, `account` or `auth`.
    pub fn with_recipe_of(&self, previous: &Self) -> Option<Self> {
        let (new, old) = (self.command()?, previous.command()?);
        let is_compatible = (new.state.scope, new.state.saves_homes, &new.state_name)
            == (old.state.scope, old.state.saves_homes, &old.state_name)
            && new.account.is_some() == old.account.is_some()
            && previous.caller_values.check_auth(self.auth.as_deref()).is_ok();
        if new.has_recipe_of(old) || !is_compatible {
            return None;
        }

        let ChildCommand {
            program,
            arguments,
            package,
            installs,
            env,
            request_keys,
            account,
            env_file,
            cwd,
            state_tools,
            ..
        } = (**old).clone();
        let mode = if [new, old].iter().any(|it| it.home.mode == HomeMode::FromEnv) {
            old.home.mode
        } else {
            new.home.mode
        };
        let command = ChildCommand {
            program,
            arguments,
            package,
            installs,
            env,
            request_keys,
            account,
            env_file,
            cwd,
            state_tools,
            home: Home { mode, ..new.home.clone() },
            // Only the new recipe was given a looser sandbox.
            is_sandboxed: new.is_sandboxed || old.is_sandboxed,
            has_read_only_home: new.has_read_only_home || old.has_read_only_home,
            allowed_paths: if new.is_sandboxed { &new.allowed_paths } else { &old.allowed_paths }.clone(),
            ..(**new).clone()
        };
        let upstreams = vec![Upstream::Stdio(command.into())];
        Some(Self { upstreams, caller_values: previous.caller_values.clone(), ..self.clone() })
    }
}

/// Returns `routes`, with each of `kept` in place of the route at its path.
pub fn with_kept_recipes(routes: &[Arc<Route>], kept: &[Arc<Route>]) -> Vec<Arc<Route>> {
    let replace = |route: &Arc<Route>| {
        let mut route = kept.iter().find(|kept| kept.id == route.id).unwrap_or(route).clone();
        for kept in kept {
            if let Some(index) = route.members.iter().position(|member| member.route == kept.path) {
                let merged = Arc::make_mut(&mut route);
                merged.caller_values.0.extend(kept.caller_values.0.iter().cloned());
                merged.members[index].passed_headers = super::merge::passed_headers(kept);
            }
        }
        route
    };
    routes.iter().map(replace).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Flags, load};

    fn routes(settings: &str) -> Vec<Arc<Route>> {
        let text = format!(
            "[[route]]\npath = '/a'\n{settings}\n[[route]]\npath = '/all'\nmerge = [{{ route = '/a' }}]"
        );
        load(Some(("node.toml".as_ref(), &text)), Flags::default()).expect("valid").routes
    }

    #[test]
    fn only_the_recipe_waits() {
        let old = routes("command = ['sh', 'old']\nenv.KEY = '${header:x-key}'\nhome_files = ['.ssh']");
        let new = routes("command = ['sh', 'new']\ntools = [{ name = 'read' }]\nhome = 'private'");
        let kept = with_kept_recipes(&new, &[new[0].with_recipe_of(&old[0]).expect("a change").into()]);
        let command = kept[0].command().expect("a command");
        assert!(command.has_recipe_of(old[0].command().expect("a command")));
        assert!(
            kept[0].tools.is_some()
                && command.home.mode == HomeMode::Private
                && command.home.files.is_empty()
        );
        assert_eq!(kept[1].members[0].passed_headers, old[1].members[0].passed_headers);
    }

    #[test]
    fn nothing_waits_without_a_usable_previous_recipe() {
        for new in
            ["command = ['sh']\nspare = 1", "command = ['sh', 'new']\nstate = true", "upstream = 'http://a'"]
        {
            assert!(routes(new)[0].with_recipe_of(&routes("command = ['sh']")[0]).is_none(), "{new}");
        }
    }
}
