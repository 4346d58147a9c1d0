//! Reads `cluster.deploy(project, options)` in a user's script, which deploys a project
//! continuously from a Git repository. It becomes a service whose task watches the repository, and
//! builds and applies new commits.
//!
//! A parameter `at` is the path of the field that is being read, for error messages.

use super::{
    fields::{Fields, duration, integer, normalize_relative_path, string_list, text, truncated},
    process::{add_environment, environment},
    secrets::text_or_secret,
};
use disco_model::{
    base::{
        duration::DAY_MS,
        limits::{NAME_BYTES_MAX, PROJECTS_MAX},
    },
    network::public::{PublicName, PublicSpec, is_wildcard},
    projects::{
        builds::BUILDER,
        deploy::{
            APPLY_PREFIX, DeploySource, LOGIN_VARIABLE, PREVIEW_PREFIX, PreviewOptions,
            SERVICE_PREFIX, WEBHOOK_VARIABLE, service_of,
        },
        permissions::{Permission, Permissions},
        previews::PROJECT_BYTES_MAX,
        project::ProjectName,
    },
    services::{
        container::TextOrSecret,
        service::{PortSpec, ServiceSpec, is_new_name},
    },
};
use serde_json::{Value, json};

const DEPLOY_FIELDS: &[&str] = &[
    "git",
    "branch",
    "folder",
    "compose",
    "login",
    "host_key",
    "ca",
    "every",
    "webhook",
    "env",
    "allow",
    "tag",
    "public",
    "previews",
    "build_args",
    "share",
];
const PREVIEW_FIELDS: &[&str] =
    &["branches", "public", "max", "keep", "sleep", "password", "certificate", "env"];
const URL_BYTES_MAX: usize = 512;

/// Reads the arguments of `cluster.deploy()`. Returns the name and the spec of the service that
/// deploys the project.
///
/// # Errors
/// An option is wrong. The message says how to write it.
pub fn read(project: &str, options: &Value) -> Result<(String, ServiceSpec), String> {
    service(project, options)
        .map_err(|why| format!("cluster.deploy(\"{}\"): {why}", truncated(project)))
}

/// Builds the service that deploys `project` as `options` declare. Returns its name and its spec.
fn service(project: &str, options: &Value) -> Result<(String, ServiceSpec), String> {
    let project = parse_project_name(project)?;
    let name = service_of(&project);
    let fields = Fields::parse(options, "", DEPLOY_FIELDS)?;

    // The task uses the host's network, because it calls the managers at their own addresses, which
    // may be loopback addresses.
    let task = json!({
        "image": BUILDER,
        "command": ["disco", "__deploy"],
        "network": "host",
        "init": true,
        "image_volumes": false,
        "update": { "order": "stop-first" },
    });
    let mut spec = super::parse(&name, &task)?;

    // A preview is a temporary deployment of another branch.
    let preview_fields = fields.nested_object("previews", PREVIEW_FIELDS)?;
    let mut variables = read_variables(&fields, preview_fields.as_ref())?;
    check_build_args(&fields, &variables)?;

    // The task gets the Git login and the webhook's secret as environment variables too.
    if let Some(login) = fields.read("login", secret_reference)? {
        variables.push((LOGIN_VARIABLE.into(), login));
    }
    if let Some(webhook_secret) = fields.read("webhook", secret_reference)? {
        variables.push((WEBHOOK_VARIABLE.into(), webhook_secret));
        expose_webhook(&project, &mut spec);
    }
    add_environment(&mut spec, variables);

    let previews = match preview_fields {
        Some(preview_fields) => Some(preview_options(&project, &preview_fields)?),
        None => None,
    };
    spec.deploy =
        Some(Box::new(DeploySource { previews, ..read_deploy_source(project, &fields)? }));
    Ok((name, spec))
}

/// Validates the name of the project to deploy. The deploying service is named after it, so it must
/// leave space for that service's prefix. The empty name of the cluster's first project is refused.
fn parse_project_name(name: &str) -> Result<ProjectName, String> {
    let max_length = NAME_BYTES_MAX - SERVICE_PREFIX.len();
    let is_valid = is_new_name(name) && name.len() <= max_length;
    if is_valid && let Some(project) = ProjectName::parse(name) {
        return Ok(project);
    }
    Err(format!(
        "the project must not be the cluster's first project, and its name must have 1 to \
         {max_length} letters, digits, `-` and `_`"
    ))
}

/// Reads `env` and `previews.env`, the variables for the main deployment and for the temporary
/// deployments of other branches. One task gets both sets, so each has its own prefix.
fn read_variables(
    fields: &Fields,
    preview_fields: Option<&Fields>,
) -> Result<Vec<(String, TextOrSecret)>, String> {
    let mut variables = Vec::new();
    for (prefix, fields) in [(APPLY_PREFIX, Some(fields)), (PREVIEW_PREFIX, preview_fields)] {
        let Some(fields) = fields else { continue };
        let env = fields.read("env", |at, value| environment(at, value, text_or_secret))?;
        for (name, value) in env.unwrap_or_default() {
            variables.push((format!("{prefix}{name}"), value));
        }
    }
    Ok(variables)
}

/// Checks that each name in `build_args` is set in `env` or `previews.env`, from where the
/// Dockerfile's `ARG` gets its value. `variables` has both sets, each with its own prefix.
fn check_build_args(fields: &Fields, variables: &[(String, TextOrSecret)]) -> Result<(), String> {
    for name in fields.read("build_args", string_list)?.unwrap_or_default() {
        let prefixed_names = [APPLY_PREFIX, PREVIEW_PREFIX].map(|prefix| format!("{prefix}{name}"));
        let is_set = variables.iter().any(|(variable, _)| prefixed_names.contains(variable));
        if !is_set {
            return Err(format!(
                "`build_args` lists {}, which is not set in `env`",
                truncated(&name)
            ));
        }
    }
    Ok(())
}

/// Gives the deploying service a port and a public URL, so that the Git host can notify it.
fn expose_webhook(project: &ProjectName, spec: &mut ServiceSpec) {
    spec.ports.push(PortSpec { port: 80, public: None, udp: false, at: None, scope: None });
    spec.public = Some(Box::new(PublicSpec {
        names: vec![PublicName::webhook(project)],
        ..PublicSpec::default()
    }));
}

/// Reads `previews` of `cluster.deploy()`. A preview is a temporary deployment of a branch that
/// matches `branches`, served under the wildcard name in `public`.
fn preview_options(project: &ProjectName, fields: &Fields) -> Result<Box<PreviewOptions>, String> {
    if project.name().len() > PROJECT_BYTES_MAX {
        return Err(format!(
            "with `previews`, the project's name has at most {PROJECT_BYTES_MAX} characters"
        ));
    }
    let branches = fields.read("branches", pattern)?;
    let public = fields.read("public", public_name)?;
    let public = public.filter(|name| is_wildcard(name) && !name.contains('/'));
    let read_duration = |field, default_ms| match fields.read(field, duration)? {
        Some(..1000) => Err(format!("`previews.{field}` must be at least \"1s\"")),
        duration_ms => Ok(duration_ms.unwrap_or(default_ms)),
    };
    let secret_name = |at: &str, value: &Value| match secret_reference(at, value)? {
        TextOrSecret::Secret(name) => Ok(name),
        TextOrSecret::Text(_) => Err(format!("`{at}` must be a secret")),
    };
    let max = fields.read("max", |at, value| integer(at, value, 1, PROJECTS_MAX as u32))?;
    Ok(Box::new(PreviewOptions {
        branches: branches.ok_or("`previews.branches` is missing: write one like \"feature/*\"")?,
        public: public.ok_or("`previews.public` must be like \"*.preview.example.org\"")?,
        max: max.unwrap_or(20),
        keep_ms: read_duration("keep", 7 * DAY_MS)?,
        // A preview is scaled to zero after this time without requests.
        sleep_ms: read_duration("sleep", 10 * 60_000)?,
        password: fields.read("password", secret_name)?,
        certificate: fields.read("certificate", secret_name)?,
    }))
}

fn public_name(at: &str, value: &Value) -> Result<String, String> {
    let name = PublicName::parse(&text(at, value)?).map_err(|why| format!("`{at}`: {why}"))?;
    Ok(name.to_string())
}

/// Reads which repository to deploy for `project`, how to access it, and what the deployment may
/// do. The caller fills in `previews`.
fn read_deploy_source(project: ProjectName, fields: &Fields) -> Result<DeploySource, String> {
    let git =
        fields.read("git", text)?.ok_or("`git` is missing: give the URL of the repository")?;
    check_credentials_fit_url(&git, fields)?;
    if fields.has("tag") && fields.has("branch") {
        return Err("set either `branch` or `tag`, not both".into());
    }
    let ca = fields.read("ca", ca_certificate)?;

    // `every` is the interval at which the repository is polled.
    let every_ms = fields.read("every", duration)?.unwrap_or(60_000);
    if every_ms < 1000 {
        return Err("`every` must be at least \"1s\"".into());
    }
    let folder = normalize_relative_path(&fields.read("folder", text)?.unwrap_or(".".into()));
    let permission_names = fields.read("allow", string_list)?.unwrap_or_default();

    Ok(DeploySource {
        project: project.name().into(),
        compose: fields.read("compose", compose_path)?.unwrap_or_default(),
        git,
        branch: fields.read("branch", branch)?.unwrap_or_default(),
        folder: folder.ok_or("`folder` must be a path inside the repository, like \"app\"")?,
        host_keys: fields.read("host_key", host_keys)?.unwrap_or_default(),
        ca: ca.unwrap_or_default(),
        every_ms,
        allow: parse_permissions(permission_names)?.to_string(),
        tag: fields.read("tag", pattern)?,
        // The domain name under which the project is served.
        public: fields.read("public", public_name)?,
        // Which branches get a temporary deployment of their own. The caller sets this.
        previews: None,
        // The cluster sets this only when it deploys one such branch.
        preview: None,
        build_args: fields.read("build_args", string_list)?,
        // Host names, paths or volumes that both production and staging may use.
        share: fields.read("share", string_list)?,
    })
}

/// Validates the Git `url`, and checks that the credentials among `fields` fit its protocol.
fn check_credentials_fit_url(url: &str, fields: &Fields) -> Result<(), String> {
    let uses_ssh = check_url_and_detect_ssh(url)?;
    if uses_ssh && !fields.has("login") {
        return Err("SSH needs `login`: a secret with a private key that has no passphrase".into());
    }
    if uses_ssh && !fields.has("host_key") {
        return Err("SSH needs `host_key`: the server's public key, as `ssh-keyscan HOST` prints \
                    it"
        .into());
    }
    if !uses_ssh && fields.has("host_key") {
        return Err("`host_key` is for SSH; for HTTPS with a private authority, use `ca`".into());
    }
    if fields.has("ca") && !url.starts_with("https://") {
        return Err("`ca` is for a URL that begins with https://".into());
    }
    Ok(())
}

/// Reads `ca`, the certificate of the private authority behind an HTTPS repository.
fn ca_certificate(at: &str, value: &Value) -> Result<String, String> {
    let pem = text(at, value)?;
    if !pem.contains("-----BEGIN CERTIFICATE-----") || pem.contains("PRIVATE KEY") {
        return Err("`ca` must be the text of a certificate in PEM, without a key".into());
    }
    Ok(pem)
}

/// Reads `compose`, the relative path of the Compose file to deploy.
fn compose_path(at: &str, value: &Value) -> Result<String, String> {
    match normalize_relative_path(&text(at, value)?) {
        Some(path) if path.ends_with(".yaml") || path.ends_with(".yml") => Ok(path),
        _ => Err("`compose` must be a path like \"ops/compose.yaml\"".into()),
    }
}

/// Parses the permissions listed in `allow`. A deployment always has the one to build images too.
fn parse_permissions(mut names: Vec<String>) -> Result<Permissions, String> {
    names.push(Permission::Builds.as_str().into());
    Permissions::parse(&names.join(",")).ok_or_else(|| {
        format!("`allow` may list {}", Permission::ALL.map(Permission::as_str).join(", "))
    })
}

/// Validates a Git URL, and returns whether it uses SSH. The errors omit the URL, because it may
/// contain a token.
fn check_url_and_detect_ssh(url: &str) -> Result<bool, String> {
    let format_error = "`git` must be like https://HOST/PATH, ssh://git@HOST/PATH or git@HOST:PATH";
    let (uses_ssh, host_and_path) = match url.split_once("://") {
        Some(("https" | "http", rest)) => (false, rest.split_once('/')),
        Some(("ssh", rest)) => (true, rest.split_once('/')),
        Some(_) => return Err(format_error.into()),
        // Without a scheme, the URL has the SSH form `git@HOST:PATH`.
        None => (true, url.split_once(':')),
    };
    let (host, path) = host_and_path.ok_or(format_error)?;

    // A leading `-` would make git or ssh read the part as a flag.
    let is_safe = |part: &str| {
        !part.is_empty()
            && !part.starts_with(['-', ':'])
            && part.chars().all(|c| c.is_ascii_graphic())
    };
    if !is_safe(host) || !is_safe(path) || host.contains('/') || url.len() > URL_BYTES_MAX {
        return Err(format_error.into());
    }

    // The only login allowed in the URL is an SSH user name without a password.
    if let Some((login, _)) = host.rsplit_once('@')
        && (!uses_ssh || login.contains(':'))
    {
        return Err("`git` must not contain a login: put USER:TOKEN into a secret, and pass that \
                    secret as `login`"
            .into());
    }
    Ok(uses_ssh)
}

fn branch(at: &str, value: &Value) -> Result<String, String> {
    let name = text(at, value)?;
    if name.contains('*') || !is_pattern(&name) {
        Err(format!(
            "`{at}` must be the name of one branch, like \"main\", not `{}`",
            truncated(&name)
        ))
    } else {
        Ok(name)
    }
}

fn pattern(at: &str, value: &Value) -> Result<String, String> {
    Some(text(at, value)?).filter(|pattern| is_pattern(pattern)).ok_or_else(|| {
        format!("`{at}` must be one name or pattern, in which only `*` is a wildcard")
    })
}

/// Returns whether this is a valid pattern for branches or tags. The rules follow
/// git-check-ref-format(1), but allow `*`.
fn is_pattern(name: &str) -> bool {
    !name.is_empty()
        && !name.contains("..")
        && !name.contains(|c: char| c.is_control() || " ~^:?[\\".contains(c))
}

/// Reads SSH host keys, as lines of `ssh-keyscan` or of `.pub` files. Returns one line for each
/// key, with only its type and its base64 text.
fn host_keys(at: &str, value: &Value) -> Result<String, String> {
    let format_error =
        || format!("`{at}` must be like \"ssh-ed25519 AAAA…\", as `ssh-keyscan HOST` prints it");
    let mut keys = String::new();
    for line in text(at, value)?.lines().map(str::trim) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        // The base64 text of every SSH key begins with `AAAA`, and follows the key's type.
        let words: Vec<&str> = line.split_whitespace().collect();
        let type_and_key = words.windows(2).find(|pair| pair[1].starts_with("AAAA"));
        keys += &type_and_key.ok_or_else(format_error)?.join(" ");
        keys.push('\n');
    }
    if keys.is_empty() {
        return Err(format_error());
    }
    Ok(keys)
}

fn secret_reference(at: &str, value: &Value) -> Result<TextOrSecret, String> {
    if value.is_object() {
        text_or_secret(at, value)
    } else {
        Err(format!("`{at}` must be a secret, like secret(\"{at}\")"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_an_ssh_server_is_read() {
        for (git, key) in [
            ("git@a.org:me/b.git", "ssh-rsa AAAAB root@a"),
            ("ssh://git@[::1]:22/b", "# a\nssh-a.org ssh-rsa AAAAB\n"),
        ] {
            let (name, spec) =
                read("blog", &json!({ "git": git, "login": { "secret": "key" }, "host_key": key }))
                    .expect(git);
            assert_eq!(
                (name.as_str(), spec.secrets().collect::<Vec<_>>()),
                ("deploy-blog", vec!["key"])
            );
            let source = spec.deploy.expect("it deploys");
            assert_eq!(
                (source.host_keys.as_str(), source.permissions().words()),
                ("ssh-rsa AAAAB\n", vec!["builds"])
            );
        }
    }

    #[test]
    fn a_wrong_option_is_named_without_showing_a_token() {
        let login = json!({ "secret": "key" });
        for (mut options, expected) in [
            (json!({ "git": "https://me:hunter2@a.org/b" }), "must not contain a login"),
            (json!({ "git": "https://hunter2@a.org/b" }), "must not contain a login"),
            (json!({ "git": "file:///b" }), "`git` must be like"),
            (json!({ "git": "ext::b" }), "`git` must be like"),
            (json!({ "git": "-a:b" }), "`git` must be like"),
            (json!({ "git": "a.org/b" }), "`git` must be like"),
            (json!({ "git": "git@a.org:b" }), "SSH needs `login`"),
            (json!({ "git": "git@a.org:b", "login": login }), "SSH needs `host_key`"),
            (
                json!({ "git": "git@a.org:b", "login": login, "host_key": "SHA256:abc" }),
                "`host_key` must be like",
            ),
            (json!({ "login": "me:hunter2" }), "`login` must be a secret"),
            (json!({ "branch": "v*" }), "one branch"),
            (json!({ "folder": "../a" }), "inside the repository"),
            (json!({ "ca": "./ca.pem" }), "in PEM"),
            (json!({ "every": 10 }), "at least"),
            (json!({ "allow": ["all"] }), "may list run"),
            (json!({ "build_args": ["A"], "env": { "B": "1" } }), "is not set in `env`"),
            (json!({ "tags": "v1" }), "no field `tags`"),
            (json!({ "tag": "v[0-9]" }), "only `*`"),
            (json!({ "tag": "v*", "branch": "main" }), "either"),
            (json!({ "public": "https://a.org" }), "leave out `https://`"),
            (json!({ "previews": { "public": "*.a.org" } }), "`previews.branches` is missing"),
            (json!({ "previews": { "branches": "*", "public": "a.org" } }), "like \"*.preview"),
            (
                json!({ "previews": { "branches": "*", "public": "*.a.org", "keep": 7 } }),
                "at least",
            ),
        ] {
            options
                .as_object_mut()
                .expect("it is an object")
                .entry("git")
                .or_insert(json!("https://a.org/b"));
            let error = read("blog", &options).expect_err(expected);
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
        assert!(
            read("/", &json!({}))
                .is_err_and(|error| error.contains("must not be the cluster's first project"))
        );
    }
}
