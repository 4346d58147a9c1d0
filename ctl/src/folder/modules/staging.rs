//! Adapts a project's files (`Modules`) to one environment of an app: production, staging or a
//! preview.
//!
//! Each environment is a separate project in the cluster, like `shop` and `shop-staging`.
//! Production is the project that the folder's script, cluster.js, declares.

use super::{ENTRY, ENTRY_VARIABLE, Modules, project, stacks::stack_name_of_import, stacks_of};
use crate::{folder::context::Context, terminal::message::Failure};
use disco_compose::{Stack, is_dockerfile, read_options::Naming};
use disco_model::projects::{project::ProjectName, site::SITE_SERVICE};
use serde_json::{Value, json};
use std::{env, fs};

/// In a deploy from git (`cluster.deploy`), these variables tell the app its domain and URL.
pub const HOST_VARIABLE: &str = "DEPLOY_DOMAIN";
pub const URL_VARIABLE: &str = "DEPLOY_URL";
/// In these variables, `cluster.deploy` passes its option `public` (the site's domain), and the
/// names of the variables to hand to a Dockerfile's `ARG`s.
pub const SITE_VARIABLE: &str = "DISCO_DEPLOY_PUBLIC";
pub const BUILD_ARGS_VARIABLE: &str = "DISCO_DEPLOY_BUILD_ARGS";

impl Modules {
    /// Adds the settings that the cluster needs to keep an app's environments apart. They are sent
    /// along with the deployment.
    pub(super) fn add_environment(&mut self, context: &Context) {
        let settings = &mut self.file_scope;

        // `--share` names what this project may have in common with the app's other environments.
        settings.shared.extend(context.call.flags.shared.iter().cloned());
        settings.adds_protection = context.call.flags.adds_protection;

        // A Compose file can refer to a preview's address with variables like `${DEPLOY_DOMAIN}`.
        // If it does, the app relies on that address, so the preview must be published under it.
        settings.uses_deploy_url =
            [HOST_VARIABLE, URL_VARIABLE].iter().any(|name| self.shell_variables.contains(*name));

        let Ok(script) = fs::read_to_string(context.folder.join(ENTRY)) else { return };
        let Some(production) = production(context, &script, &self.stacks) else { return };
        settings.production = Some(production.project.to_string());
        settings.production_stack = production.stack;
    }
}

/// What the folder's cluster.js declares, if the command deploys another environment of it.
struct Production {
    project: ProjectName,
    /// The name of the deployed Compose file's stack in `project`, unless the cluster can tell it
    /// from the names of the two projects.
    stack: Option<String>,
}

/// Returns production if the command deploys `stacks` as a further environment. `script` is the text
/// of the folder's cluster.js.
///
/// On a server, that is every other project that is made from a Compose file which the script
/// imports. On the user's own machine the name decides: `shop-staging` is an environment if the
/// script's project or its stack is named `shop`.
fn production(context: &Context, script: &str, stacks: &[Stack]) -> Option<Production> {
    let target = project(context).ok()?;
    // A script that exports no name belongs to the cluster's first project, whose name is empty.
    let script_project = ProjectName::parse(&project::exported(script).ok()?.unwrap_or_default())?;
    if target == script_project {
        return None;
    }
    let extends = |name: &str| target.possible_parents().any(|stem| stem == name);

    // `-p` and a deploy from git replace the script by one that has only a Compose file. Otherwise
    // the script itself runs, and the cluster accepts only a name like `shop-staging` for it.
    let is_on_server = context.socket.is_some() || context.remote_cluster().is_some();
    let is_git_deploy = env::var_os(ENTRY_VARIABLE).is_some();
    let by_name = extends(script_project.name())
        .then(|| Production { project: script_project.clone(), stack: None });
    if context.call.project.is_none() && !is_git_deploy {
        return by_name;
    }

    // The imported file may also be merged with others, or included by one.
    let is_deployed = |file: &String| {
        stacks.iter().any(|it| it.file == *file || is_on_server && it.sources.contains_key(file))
    };
    let Some((file, options)) = stacks_of(script).into_iter().find(|(file, _)| is_deployed(file))
    else {
        return if is_git_deploy { by_name } else { None };
    };
    let stack = match &options.name {
        Naming::FromImport(name) => Some(name.clone()),
        _ => stack_name_of_import(context, &file, &options),
    };
    // A project from git with a name like the stack's may be production itself, or its staging. The
    // cluster tells that by their repositories.
    if is_git_deploy && stack.as_deref().is_some_and(|it| it == target.name() || extends(it)) {
        return by_name;
    }
    if !is_on_server && by_name.is_none() && !stack.as_deref().is_some_and(extends) {
        return None;
    }
    let stack = stack.filter(|stack| stack != script_project.name() && !extends(stack));
    Some(Production { project: script_project, stack })
}

pub(super) fn build_args() -> Vec<String> {
    env::var(BUILD_ARGS_VARIABLE).unwrap_or_default().split_whitespace().map(String::from).collect()
}

/// Chooses the service of `stack` that serves the app's website, and returns it with a Compose
/// override that gives it a domain. Returns `None` if no override is needed.
///
/// This is for automatic deployments, in which the cluster runs this program and passes the domain
/// in the environment variable `SITE_VARIABLE`.
///
/// # Errors
/// It is unclear which service is the site.
pub(super) fn site_override(stack: &Stack) -> Result<Option<(String, Value)>, Failure> {
    let Ok(name) = env::var(SITE_VARIABLE) else { return Ok(None) };
    // If the Compose file declares domains, the cluster replaces them with the passed one, so no
    // override is needed. A project that is only a Dockerfile needs none either.
    let has_public_names = stack.services.iter().any(|(_, options)| options.contains_key("public"));
    if has_public_names || is_dockerfile(&stack.file) {
        return Ok(None);
    }
    let service = site_of(&stack.document["services"]).ok_or_else(|| {
        Failure::negative(format!(
            "{} does not say which service is the site: give that service `x-disco: {{ public: \
             \"${{{HOST_VARIABLE}}}\" }}`",
            stack.file
        ))
    })?;
    Ok(Some((service.to_owned(), json!({ "x-disco": { "public": name } }))))
}

/// Chooses the service to publish: `web`, the only service, or the only built service with a port.
/// If that app publishes no port and has one HTTP proxy in front of it, chooses the proxy.
///
/// Returns `None` if the choice is ambiguous, because a wrong guess could publish a tool like
/// Adminer.
fn site_of(services: &Value) -> Option<&str> {
    let services = services.as_object()?;
    let matching = |fits: &dyn Fn(&Value) -> bool| -> Vec<&str> {
        services.iter().filter(|(_, fields)| fits(fields)).map(|(name, _)| name.as_str()).collect()
    };
    let has_port = |fields: &Value| fields.get("ports").or(fields.get("expose")).is_some();
    let built = matching(&|fields| fields.get("build").is_some() && has_port(fields));
    let app = if services.contains_key(SITE_SERVICE) {
        SITE_SERVICE
    } else if services.len() == 1 {
        services.keys().next()?.as_str()
    } else if let [only_built] = built[..] {
        only_built
    } else {
        return None;
    };

    // A service that publishes ports and depends on the app may be its proxy.
    let proxies = matching(&|fields| {
        let needs = &fields["depends_on"];
        let is_listed = needs.as_array().is_some_and(|names| names.contains(&app.into()));
        fields.get("ports").is_some() && (is_listed || needs.get(app).is_some())
    });
    match proxies[..] {
        [] => Some(app),
        [proxy] if services[app].get("ports").is_none() && serves_http(&services[proxy]) => {
            Some(proxy)
        }
        _ => None,
    }
}

/// Whether the service offers its port 80 to everybody, as a proxy does.
fn serves_http(service: &Value) -> bool {
    service["ports"].as_array().into_iter().flatten().any(|port| match port {
        Value::String(text) => text.split_once(':').is_some_and(|(_, inner)| inner == "80"),
        _ => port["target"] == 80 && port.get("host_ip").is_none(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_site_is_chosen_only_where_the_file_is_clear() {
        let open = json!({ "ports": [80] });
        let front = json!({ "ports": ["80:80"], "depends_on": ["web"] });
        let tool = json!({ "ports": ["127.0.0.1:81:80", "55:55"], "depends_on": ["web"] });
        for (services, expected) in [
            (json!({ "app": {} }), Some("app")),
            (json!({ "web": {}, "adminer": open }), Some("web")),
            (json!({ "app": { "build": ".", "expose": [80] }, "db": open }), Some("app")),
            (json!({ "web": {}, "nginx": front }), Some("nginx")),
            (json!({ "web": open, "flower": front }), None),
            (json!({ "web": {}, "flower": tool }), None),
            (json!({ "app": {}, "adminer": open }), None),
        ] {
            assert_eq!(site_of(&services), expected, "{services}");
        }
    }
}
