//! `disco add COMPOSE_FILE` and `disco init COMPOSE_FILE`: add the services of a Compose file to
//! an existing or a new project folder.
//!
//! The folder's script cluster.js declares what the cluster runs, in its function
//! `configure(cluster)`. It imports a Compose file like a module, and passes it to
//! `cluster.stack()`. A stack is the set of services of one Compose file.

pub mod docker_run;

use super::init;
use crate::{
    args::{GlobalFlags, table::ComposeFiles},
    folder::{
        call::{default_file, from_project, inside},
        cluster_js::with_lines,
        context::Context,
        files::replace_file,
        modules::{self, ENTRY},
    },
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        text::plain,
    },
};
use disco_compose::{
    DOCKERFILE_SERVICE, OVERRIDES, Stack, is_compose, is_dockerfile,
    read_options::{Naming, ReadOptions},
    script,
};
use disco_model::base::shell;
use std::{fs, path::Path};

/// The first line of the function that declares the services, as it appears in the example files.
pub(super) const CONFIGURE_OPENING_LINE: &str = "export function configure(cluster) {\n";

/// A Compose file, and the code that adds its services to cluster.js.
struct Addition {
    stack: Stack,
    /// The identifier under which cluster.js imports the stack.
    name: String,
    import: String,
    /// With `--eject`: the name and text of a new module that declares the services in JavaScript.
    /// It is written beside cluster.js.
    module: Option<(String, String)>,
}

/// Runs `disco add COMPOSE_FILE`: edits the folder's cluster.js so that it imports the Compose file
/// and declares its services. With `eject`, the services are written to a new JavaScript module
/// instead, which cluster.js calls.
pub fn run(
    global: &GlobalFlags,
    out: Out,
    compose_files: &ComposeFiles,
    eject: bool,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    let path = context.folder.join(ENTRY);
    let text = fs::read_to_string(&path).map_err(|error| {
        let failure =
            Failure::negative(format!("cannot read {}", path.display())).caused_by(&error);
        failure.hint(format!(
            "`disco init {}` makes a new project folder",
            shell::word(&plain(&compose_files.first))
        ))
    })?;

    // Publish the ports as `disco up` does in this folder. An existing import keeps its choice.
    let file = inside(&context, &compose_files.first)?;
    let existing = modules::stacks_of(&text).into_iter().find(|(path, _)| *path == file);
    let at_localhost = compose_files.at_localhost
        || existing
            .map_or_else(|| context.uses_shared_node(), |(_, it)| it.binds_ports_to_localhost);
    let files = ComposeFiles { at_localhost, ..compose_files.clone() };
    let addition = Addition::new(&context, &files, eject, &text)?;
    print_warnings(out, &addition, compose_files);

    // `disco init --provider` already adds the folder's Compose file, and older setup scripts then
    // add it again. That is not an error.
    if !eject && addition.is_declared_in(&text, &context.folder) {
        out.say(format!("{ENTRY} already declares the stack `{}`", addition.stack.name));
        return Ok(Exit::Done);
    }
    if text.contains(&addition.import)
        || !eject && modules::is_imported(&text, &addition.stack.file)
    {
        return Err(Failure::negative(format!(
            "{ENTRY} has the stack `{}` already",
            addition.stack.name
        )));
    }

    let call = |cluster: &str| match addition.module {
        Some(_) => format!("  {}({cluster});", addition.name),
        None => format!("  {cluster}.stack({});", addition.name),
    };
    let new_script = with_lines(&text, &addition.import, &call).ok_or_else(|| {
        let failure =
            Failure::negative(format!("cannot find the function configure(cluster) in {ENTRY}"));
        failure.hint(format!(
            "add these lines yourself: `{}` at the top, and `{}` in configure()",
            addition.import,
            call("cluster").trim()
        ))
    })?;

    if let Some((name, text)) = &addition.module {
        write_new(&context.folder.join(name), text)?;
        out.say(format!("wrote {name}"));
    }
    replace_file(&path, new_script.as_bytes(), 0o644)
        .with_context(|| format!("cannot write {}", path.display()))?;
    out.say(format!(
        "{ENTRY} now declares the stack `{}`: {}",
        addition.stack.name,
        services(&addition.stack)
    ));
    print_secrets_to_set(out, &addition);
    out.say("next: `disco apply` shows what would change, and asks for confirmation");
    Ok(Exit::Done)
}

/// Runs `disco init COMPOSE_FILE`: creates a project folder for `provider` whose cluster.js
/// declares the services of the Compose file.
pub fn init(
    global: &GlobalFlags,
    out: Out,
    provider: &str,
    compose_files: &ComposeFiles,
    eject: bool,
) -> Result<Exit, Failure> {
    let (files, next_step) = init::files(global, provider)?;
    write_with_stack(global, out, files, next_step, compose_files, eject)
}

/// `disco init` without a file: runs the folder's Dockerfile if that is all it has, and otherwise
/// writes an example.
pub fn init_plain(global: &GlobalFlags, out: Out, provider: &str) -> Result<Exit, Failure> {
    // The folder need not exist yet.
    let found = Context::new(global).ok().and_then(|context| default_file(&context.folder));
    let Some(first) = found.filter(|file| is_dockerfile(file)) else {
        return init::run(global, out, provider);
    };
    let at_localhost = provider == "local" && global.project.is_none();
    let given = ComposeFiles { first, at_localhost, ..ComposeFiles::default() };
    init(global, out, provider, &given, false)
}

/// Returns the options for reading a Compose file that is being added to the project. They are
/// also written into its `import` in cluster.js, so that later commands read it in the same way.
pub(super) fn read_options_for_new_stack(
    context: &Context,
    compose_files: &ComposeFiles,
) -> Result<ReadOptions, Failure> {
    let relative_to_project = |paths: &[String]| {
        paths.iter().map(|path| from_project(context, path)).collect::<Result<Vec<_>, _>>()
    };
    let override_files = compose_files.merge.as_deref().map(relative_to_project).transpose()?;
    let env_files = relative_to_project(&compose_files.env_files)?;

    // Choose the stack's default name. A file with a custom name, like `blog.yaml`, normally gives
    // the stack that name. But if `COMPOSE_FILE` in `.env` selected the file, the stack is named
    // after the file's folder, as in Compose.
    let is_selected_by_dot_env = compose_files.is_of_env_file;
    let naming =
        if is_selected_by_dot_env { Naming::NewViaComposeFileVariable } else { Naming::New };

    Ok(ReadOptions {
        name: naming,
        merge: override_files,
        env_files,
        // Convert Traefik labels into routes, so that services keep their public domains.
        traefik: true,
        // For a project on the user's own machine, bind published ports to 127.0.0.1 only.
        binds_ports_to_localhost: compose_files.at_localhost,
        ..ReadOptions::default()
    })
}

/// Writes the example `files` of a new project folder, after replacing the example's services in
/// cluster.js with those of `compose_files`. With `eject`, the services are written out as
/// JavaScript instead of imported. `next_step` is printed as advice.
pub fn write_with_stack(
    global: &GlobalFlags,
    out: Out,
    mut files: Vec<(&str, String)>,
    next_step: &str,
    compose_files: &ComposeFiles,
    eject: bool,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    // Leave out the example's own service, because the Compose file replaces it.
    files.retain(|(name, _)| *name != "server.js");

    // Read the Compose file. The folder is new, so it has no cluster.js yet.
    let existing_cluster_js = "";
    let addition = Addition::new(&context, compose_files, eject, existing_cluster_js)?;
    print_warnings(out, &addition, compose_files);
    for (name, text) in &mut files {
        let is_cluster_js = *name == ENTRY;
        if is_cluster_js {
            *text = replace_example_services(text, &addition, eject);
        }
    }

    let exit = init::write(global, out, &files, next_step)?;
    print_secrets_to_set(out, &addition);
    Ok(exit)
}

/// Rewrites the `example` cluster.js so that it declares the services of the Compose file in
/// `addition` instead of its own. With `eject`, they are written out as JavaScript; otherwise the
/// Compose file is imported.
fn replace_example_services(example: &str, addition: &Addition, eject: bool) -> String {
    // Keep the text before the function `configure`, except the import of the example's service.
    let before_configure = example.split(CONFIGURE_OPENING_LINE).next().unwrap_or_default();
    let preamble = before_configure.replace("import { server } from \"./server.js\";\n\n", "");

    // Append a new `configure`: its opening line, the given body, and the closing brace.
    let script_with_body = |body: &str| format!("{preamble}{CONFIGURE_OPENING_LINE}{body}}}\n");
    if eject {
        return script_with_body(&script::declarations(&addition.stack));
    }

    // Start with an empty body, and insert the import and the call of `cluster.stack()`.
    let empty_script = script_with_body("");
    let statement = |cluster_parameter: &str| stack_statement(addition, cluster_parameter);
    with_lines(&empty_script, &addition.import, &statement).unwrap_or(empty_script)
}

/// Returns the line of JavaScript that declares the imported stack, like `cluster.stack(blog);`.
/// `cluster` is the name of the parameter of `configure`.
fn stack_statement(addition: &Addition, cluster: &str) -> String {
    let name = &addition.name;
    let call = format!("  {cluster}.stack({name});");
    if !is_dockerfile(&addition.stack.file) {
        return call;
    }

    // For a Dockerfile, add a comment that shows how to make the service public.
    let site = format!("{{ {DOCKERFILE_SERVICE}: {{ public: \"example.org\" }} }}");
    format!("{call} // as a site: {cluster}.stack({name}, {site})")
}

impl Addition {
    /// Returns whether `cluster_js`, the script's text, already imports this Compose file with the
    /// same attributes, under any name, and passes it to `cluster.stack`.
    fn is_declared_in(&self, cluster_js: &str, folder: &Path) -> bool {
        // The import attribute `override: "local"` means that compose.override.yaml is read only on
        // the user's own machine. If there is no such file, ignore that attribute in the
        // comparison.
        let file = folder.join(&self.stack.file);
        let has_override_file = OVERRIDES.iter().any(|name| file.with_file_name(name).exists());
        let text = if has_override_file {
            cluster_js.to_owned()
        } else {
            cluster_js.replace(", override: \"local\"", "")
        };

        // `self.import` looks like `import blog from "./compose.yaml" with { … };`. Find the names
        // in all lines that differ from it at most in the name, here `blog`.
        let up_to_name = format!("import {}", self.name);
        let after_name = &self.import[up_to_name.len()..];
        let mut imported_names =
            text.lines().filter_map(|line| line.strip_prefix("import ")?.strip_suffix(after_name));

        let is_passed_to_cluster = |name: &str| {
            let call = format!("cluster.stack({name});");
            text.lines().any(|line| line.trim_start().starts_with(&call))
        };
        imported_names.any(is_passed_to_cluster)
    }

    /// Reads the Compose file, and prepares the `import` line that adds it to cluster.js. With
    /// `eject`, converts the file into a JavaScript module, and imports that instead.
    ///
    /// `cluster_js` is the script's current text. The import gets a name that does not occur in it.
    fn new(
        context: &Context,
        compose_files: &ComposeFiles,
        eject: bool,
        cluster_js: &str,
    ) -> Result<Addition, Failure> {
        let file = inside(context, &compose_files.first)?;
        if !eject && !is_compose(&file) {
            return Err(Failure::negative(format!("cannot use {}", plain(&file)))
                .because("its name must end with .yaml or .yml, or be Dockerfile"));
        }

        let read_options = read_options_for_new_stack(context, compose_files)?;
        let stack = modules::stack(context, &file, &read_options)?;
        check_security_options_are_supported(&stack, &file)?;

        let name = identifier(&stack.name, cluster_js);
        if eject {
            return Ok(Addition::as_javascript_module(stack, name, &file));
        }

        // For example: `import blog from "./compose.yaml" with { name: "blog" };`
        let quoted_path = serde_json::Value::from(format!("./{file}"));
        let with_clause = read_options.attributes(&stack.name);
        let import = format!("import {name} from {quoted_path} {with_clause};");
        Ok(Addition { stack, name, import, module: None })
    }

    /// Converts `stack`, which was read from the Compose file `file`, into a JavaScript module for
    /// `--eject`. The module exports a function called `name`, which declares the services.
    fn as_javascript_module(stack: Stack, name: String, file: &str) -> Addition {
        let module = format!("{}.js", stack.name);
        let text = format!(
            "// The services of {}.\nexport function {name}(cluster) {{\n{}}}\n",
            file.escape_debug(),
            script::declarations(&stack)
        );
        let import = format!("import {{ {name} }} from \"./{module}\";");
        Addition { stack, name, import, module: Some((module, text)) }
    }
}

/// Fails if a service in the Compose file `file` asks for a security restriction that Disco cannot
/// enforce. The error's hint says to remove that option if the service can do without it.
fn check_security_options_are_supported(stack: &Stack, file: &str) -> Result<(), Failure> {
    let Some((_service, reason)) = stack.unprotected.first() else { return Ok(()) };
    Err(Failure::negative(format!("cannot use {file}"))
        .because(reason.clone())
        .hint(modules::DO_WITHOUT))
}

/// Returns the JavaScript identifier under which a cluster.js can import the stack named `stack`.
/// It gets the prefix `stack_` if it would be invalid, or already occurs in the script's `text`.
pub(super) fn identifier(stack: &str, text: &str) -> String {
    let name = stack.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    if name.starts_with(|c: char| c.is_ascii_digit()) || text.contains(&name) || !is_free(&name) {
        format!("stack_{name}")
    } else {
        name
    }
}

/// Returns whether `name` is neither a reserved word of JavaScript nor a name that Disco's scripts
/// use.
fn is_free(name: &str) -> bool {
    const OF_DISCO: &str =
        "cluster init configure project console run fetch every secret delay hosts";
    const OF_JAVASCRIPT: &str = "arguments await break case catch class const continue debugger default delete do else \
         enum eval export extends false finally for function if implements import in instanceof \
         interface let new null package private protected public return static super switch this \
         throw true try typeof undefined var void while with yield";
    !OF_DISCO.split(' ').chain(OF_JAVASCRIPT.split(' ')).any(|word| word == name)
}

fn write_new(path: &Path, text: &str) -> Result<(), Failure> {
    if path.symlink_metadata().is_ok() {
        return Err(Failure::negative(format!("{} exists already", path.display()))
            .hint("remove or rename it, then run this again"));
    }
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn services(stack: &Stack) -> String {
    stack.services.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Prints the warnings about the Compose file, unless the caller has set `at_localhost` in `given`.
/// That caller is usually `disco up`, which prints them itself.
fn print_warnings(out: Out, addition: &Addition, given: &ComposeFiles) {
    if !given.at_localhost {
        for warning in &addition.stack.warnings {
            out.say(format!("warning: {}", plain(warning)));
        }
    }
}

/// With `--eject`, prints the names of the secrets, because the user must set them. Without
/// `--eject`, cluster.js imports the Compose file, and `disco apply` sets the secrets.
fn print_secrets_to_set(out: Out, addition: &Addition) {
    if addition.module.is_none() {
        return;
    }
    for name in addition.stack.secrets.keys() {
        out.say(format!("the services need a secret: `disco secret set {name}`"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{folder::modules::Modules, terminal::text::Paint};

    #[test]
    fn init_runs_a_dockerfile_and_publishes_its_port_only_on_this_machine() {
        let out = Out { json: false, paint: Paint::off() };
        let init = |provider: &str, files: &[(&str, &str)]| {
            let top = tempfile::tempdir().unwrap();
            let folder = top.path().join("shop");
            for (name, text) in [("Dockerfile", "FROM a\nEXPOSE 3000")].iter().chain(files) {
                fs::create_dir_all(folder.join(name).parent().unwrap()).unwrap();
                fs::write(folder.join(name), text).unwrap();
            }
            let global = GlobalFlags { dir: Some(folder), ..GlobalFlags::default() };
            init_plain(&global, out, provider).unwrap();
            Modules::collect(&Context::new(&global).unwrap()).unwrap()
        };
        let local = init("local", &[(".env", "TOKEN=a"), ("compose.override.yaml", "wrong")]);
        let [(name, web)] = &local.stacks[0].services[..] else { panic!("{local:?}") };
        assert_eq!(name, "shop-web");
        assert_eq!(
            ["build", "ports", "env"].map(|option| script::one_line(&web[option])),
            [
                r#""./""#,
                r#"[{ at: "127.0.0.1", port: 3000, public: 3000 }]"#,
                r#"{ TOKEN: secret("shop-TOKEN") }"#
            ]
        );
        let server = init("hosts", &[(".env/bin/python", "")]).stacks.remove(0);
        assert_eq!((server.services[0].1.get("ports"), server.exposed["shop-web"]), (None, 3000));
        assert!(init("local", &[("compose.yaml", "")]).texts.contains_key("server.js"));
    }

    #[test]
    fn add_publishes_ports_as_up_does() {
        let out = Out { json: false, paint: Paint::off() };
        // This is how `disco up` leaves a folder that runs on this machine's shared node.
        let script = "import a from \"./a.yaml\" with { name: \"a\", ports: \"localhost\" };\n\
            export const project = \"shop\";\n\
            export function configure(cluster) {\n  cluster.stack(a);\n}\n";
        for has_own_cluster in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
            write(ENTRY, script);
            write("a.yaml", "services: { web: { image: a } }");
            write("b.yaml", "services: { web: { image: a, ports: ['8080:80'] } }");
            if has_own_cluster {
                write("client.js", "");
            }
            let global = GlobalFlags { dir: Some(folder.path().into()), ..GlobalFlags::default() };
            let files = ComposeFiles { first: "b.yaml".into(), ..ComposeFiles::default() };
            run(&global, out, &files, false).unwrap();
            // Adding it again is no error.
            run(&global, out, &files, false).unwrap();

            let texts = Modules::collect(&Context::new(&global).unwrap()).unwrap().texts;
            assert!(texts["b.yaml"].contains("public: 8080"), "{texts:?}");
            assert_eq!(texts["b.yaml"].contains("127.0.0.1"), !has_own_cluster, "{texts:?}");
        }
    }

    #[test]
    fn later_commands_read_what_init_has_read_also_in_a_renamed_folder() {
        let dir = tempfile::tempdir().unwrap();
        let at =
            |name: &str| GlobalFlags { dir: Some(dir.path().join(name)), ..GlobalFlags::default() };
        fs::create_dir(dir.path().join("static")).unwrap();
        for (name, text) in [
            (
                "static/compose.yaml",
                "services: { db: { image: a, volumes: ['data:/data'] } }\nvolumes: { data: }",
            ),
            ("static/compose.override.yaml", "services: { unwanted: { image: a } }"),
            ("static/prod.yaml", "services: { db: { user: $WHO } }"),
            ("static/a\"b.yaml", "services: { web: { image: a } }"),
            ("static/.env", "COMPOSE_PROJECT_NAME=blog"),
            ("prod.env", "WHO=ann"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let out = Out { json: false, paint: Paint::off() };
        let files = ComposeFiles {
            first: "compose.yaml".into(),
            merge: Some(vec!["prod.yaml".into()]),
            env_files: vec!["../prod.env".into()],
            at_localhost: false,
            is_of_env_file: false,
        };
        init(&at("static"), out, "local", &files, false).unwrap();
        let other = ComposeFiles {
            first: "a\"b.yaml".into(),
            merge: None,
            env_files: Vec::new(),
            at_localhost: false,
            is_of_env_file: false,
        };
        run(&at("static"), out, &other, false).unwrap();
        let script = || fs::read_to_string(dir.path().join("static").join(ENTRY)).unwrap();
        let before = script();
        run(&at("static"), out, &other, false).unwrap();
        assert_eq!(script(), before);
        let other = ComposeFiles { at_localhost: true, ..other };
        assert_eq!(
            run(&at("static"), out, &other, false).unwrap_err().what(),
            "cluster.js has the stack `blog` already"
        );
        fs::rename(dir.path().join("static"), dir.path().join("moved")).unwrap();
        let texts = Modules::collect(&Context::new(&at("moved")).unwrap()).unwrap().texts;
        let stack = &texts["compose.yaml"];
        assert!(
            stack.contains("\"static-data:/data\"")
                && stack.contains("user: \"ann\"")
                && !stack.contains("unwanted"),
            "{stack}"
        );
        assert!(texts["a\"b.yaml"].contains("\"blog-web\""), "{texts:?}");
    }
}
