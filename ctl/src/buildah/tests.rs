//! Tests the rewritten text and the warnings. `ctl/tests/e2e/projects/dockerfiles.toml` compares
//! the images themselves with BuildKit's.

use super::{Build, Output, rewrite};
use std::{fs, path::Path};

fn rewritten_in(context: &Path, text: &str, options: &[&str]) -> Result<Output, String> {
    let options = Vec::from_iter(options.iter().map(|option| option.to_string()));
    rewrite(&Build::new(text.into(), &options, context.to_str().unwrap()))
}

/// Rewrites these steps after `FROM box AS Base`, in a context with the file `src/main`.
fn rewritten(steps: &str) -> Output {
    let context = tempfile::tempdir().unwrap();
    fs::create_dir(context.path().join("src")).unwrap();
    fs::write(context.path().join("src/main"), "").unwrap();
    rewritten_in(context.path(), &format!("FROM box AS Base\n{steps}"), &[]).unwrap()
}

/// The steps after the first, without their cache keys.
fn steps_of(output: &Output) -> String {
    let (_, steps) = output.dockerfile.split_once('\n').unwrap();
    Vec::from_iter(steps.trim_end().split(' ').filter(|it| !it.starts_with("DISCO_KEY_"))).join(" ")
}

#[test]
fn an_ordinary_dockerfile_is_unchanged_and_gets_no_warning() {
    let steps = "ARG TARGETARCH V=1\nENV A=${V:-2} B='$$'\nWORKDIR /app\nRUN echo $$ $((1<<2))\n\
                 COPY --chmod=755 --chown=7 src s*/m* ./\nCOPY --chmod=600 src/main .\n\
                 ADD a.tgz /\nRUN --mount=type=bind,source=src,target=/s,rw make\n\
                 RUN python <<'E'\nfrom a import b\n\n# c\nE\nEXPOSE 80 53/udp $V\nCMD serve";
    let output = rewritten(steps);
    assert_eq!((steps_of(&output).as_str(), output.warnings), (steps, Vec::new()));
}

#[test]
fn forms_that_buildah_builds_differently_are_rewritten() {
    for (steps, expected) in [
        ("ARG A=1 B=${A}.2", "ARG A=1\nARG B=${A}.2"),
        (
            "ARG A=a\nARG A=${A}b\nFROM base",
            "ARG A=a\nARG A=${A}b\nFROM Base\nARG A=a\nARG A=${A}b",
        ),
        (
            "ENV A 1\nARG A=2",
            "ENV A 1\nARG DISCO_ENV_A=\"$A\"\nARG A=2\nENV A=2\nENV A=\"$DISCO_ENV_A\"",
        ),
        ("ARG A=\nUSER ${A-x}${B-y}", "ARG A=\nUSER ${A}${DISCO_NONE:+x}${B:-y}"),
        ("WORKDIR /a\nUSER 0", "WORKDIR /a\nRUN [\"/dev/pipes/busybox\", \"true\"]\nUSER 0"),
        ("SHELL [\"sh\"]\nCMD a \"b\"", "SHELL [\"sh\"]\nCMD [\"sh\",\"a \\\"b\\\"\"]"),
        ("EXPOSE 1-2/UDP 8:9", "EXPOSE 1/udp 2/udp 9/tcp"),
        ("COPY none* src/x? /", ""),
        ("COPY --exclude=!a ./src/ . /", "COPY --exclude=!src/a --exclude=!a ./src/ . /"),
        ("RUN --mount=Src=.,dst=/s,ro=false a", "RUN --mount=type=bind,source=/,target=/s,rw a"),
        (
            "RUN --mount=type=secret,target=/a/key b",
            "RUN --mount=type=secret,id=key,target=/a/key /dev/pipes/touch-above /a/key; b",
        ),
    ] {
        let output = rewritten(steps);
        assert_eq!((steps_of(&output).as_str(), output.warnings), (expected, Vec::new()));
    }
}

#[test]
fn remaining_differences_get_a_warning_with_their_line() {
    for (steps, expected) in [
        ("RUN --mount=source=src/main,target=/m,rw a", "src/main is read-only"),
        ("RUN --mount=from=a:1,source=/m,target=/m,rw a", "empty if it is a single file"),
        ("ARG A\n# why\nENV B=${A:?needed}", "does not stop if A has no value"),
        ("ARG TARGETOS=windows", "its default is ignored"),
        ("ENV A=1\nARG B=$A\nENV A=2\nFROM base", "default of B is computed again"),
        ("ADD --chown=7 a.tar.gz /", "files in an archive"),
        ("ADD https://example.org/a.git#main /", ".git folder"),
        ("COPY --chmod=777 src /src", "mode 755"),
    ] {
        let line = format!("line {} ", steps.lines().count() + 1);
        let warnings = rewritten(steps).warnings;
        let is_expected =
            |warning: &String| warning.starts_with(&line) && warning.contains(expected);
        assert!(matches!(&warnings[..], [only] if is_expected(only)), "{steps}: {warnings:?}");
    }
}

#[test]
fn added_steps_and_errors_name_the_original_line() {
    let output = rewritten("\nWORKDIR \\\n /a\nFROM base");
    assert_eq!(output.lines, "1 1 1 \n1 2 3 \n1 3 3 \n2 1 5 \n");
    let why = rewritten_in(Path::new("/none"), "FROM a\n\nrnu b", &[]).unwrap_err();
    assert_eq!(why, "line 3 of the Dockerfile: there is no instruction RNU");
}

#[test]
fn cache_keys_change_with_what_a_step_depends_on_and_with_nothing_else() {
    let context = tempfile::tempdir().unwrap();
    let text =
        |file, options: &[&str]| rewritten_in(context.path(), file, options).unwrap().dockerfile;

    let arguments = "ARG A\nARG B=$A-1 UNUSED\nARG OTHER\nFROM a\nARG B";
    assert_ne!(text(arguments, &["--build-arg=A=1"]), text(arguments, &["--build-arg=A=2"]));
    assert_eq!(text(arguments, &["--build-arg=OTHER=1"]), text(arguments, &[]));

    let mount = "FROM a AS b\nFROM a\nRUN --mount=from=b,target=/b c";
    let [first, second, third] = ["1", "2", "1"].map(|content| {
        fs::write(context.path().join("file"), content).unwrap();
        text(mount, &[])
    });
    assert!(first != second && first == third);
}
