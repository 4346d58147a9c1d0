//! Tests that a value is right or refused: secrets inside texts, declarations that JSON cannot hold,
//! and imports of data.

use super::session::{Session, memory, options};
use disco_model::{
    projects::{script::RegistrationKind, secret_text},
    services::container::TextOrSecret,
};
use disco_script::{Declarations, ScriptHost, ScriptOptions};
use std::{io::Write, net::TcpListener, thread};
use testkit::http::{CLOSED_PORT, read_request};

const INIT: &str = "export const init = () => new Cluster({ name: 'c', provider: new \
                    Provider.Local({ name: 'l' }) }); const pw = secret('token');";

fn declare_with(
    imports: &str,
    body: &str,
    converts_values: bool,
    session: &Session,
) -> Result<Declarations, String> {
    let source = format!("{imports}{INIT}\nexport async function configure(cluster) {{ {body} }}");
    let files = [
        ("cluster.js", source.as_str()),
        ("a.json", "{ \"n\": [1] }"),
        ("bad.json", "{ n: 1 }"),
        ("a.yaml", "n: 1\n"),
        ("a.ts", "export const n: number = 1;"),
    ];
    let options =
        ScriptOptions { legacy_value_conversion: converts_values, ..options(memory(&files)) };
    let declared = smol::block_on(ScriptHost::for_cluster(options).configure(session));
    declared.map(|(_, declared)| declared).map_err(|error| error.user_message())
}

fn declare(body: &str) -> Result<Declarations, String> {
    declare_with("", body, false, &Session::default())
}

fn service(options: &str) -> String {
    format!("cluster.service('web', {{ image: 'web', {options} }});")
}

#[test]
fn a_secret_is_part_of_a_text_in_env_and_files() {
    let body = service(
        "env: { URL: ' db://a:{pw}@{host} '.replace('{pw}', pw).replace('{host}', 'db').trim(), \
         LIST: ['a', pw], WHOLE: JSON.parse(JSON.stringify(pw)), \
         COPY: structuredClone({ pw }).pw, AT: new Date(0), MEANT: '[object Object]' }, files: { \
         '/a': JSON.stringify({ pw, auth: 'Bearer ' + pw }) }, command: ['run', pw]",
    );
    let spec = declare(&body).expect("it is right").declaration.services["web"].clone();
    let fill = |reference| secret_text::fill(reference, |_| Some("x\"")).expect("it has a value");
    let env = spec.env_secrets.as_ref().expect("there are secrets");
    assert_eq!([fill(&env["URL"]), fill(&env["LIST"])], ["db://a:x\"@db", "ax\""]);
    assert_eq!([&env["WHOLE"], &env["COPY"]], ["token"; 2]);
    assert_eq!(
        [&spec.env["AT"], &spec.env["MEANT"]],
        ["1970-01-01T00:00:00.000Z", "[object Object]"]
    );
    let TextOrSecret::Secret(file) = &spec.container.as_ref().expect("an image").files["/a"] else {
        panic!("the file has no secret")
    };
    assert_eq!(fill(file), r#"{"pw":"x\"","auth":"Bearer x\""}"#);
    assert_eq!(spec.feature_level(), 11);
}

#[test]
fn the_first_use_of_a_secret_can_be_in_json() {
    for (value, expected) in [
        ("JSON.stringify({ pw })", r#"{"pw":"x\""}"#),
        ("JSON.stringify([`a${pw}`])", r#"["ax\""]"#),
        ("JSON.parse(JSON.stringify(`a${pw}`))", "ax\""),
    ] {
        let declared = declare(&service(&format!("env: {{ A: {value} }}"))).expect("it is right");
        let env = declared.declaration.services["web"].env_secrets.as_ref().expect("it has one");
        let filled = secret_text::fill(&env["A"], |_| Some("x\"")).expect("it has a value");
        assert_eq!(filled, expected, "{value}");
    }
}

#[test]
fn a_spec_is_the_same_whether_or_not_it_is_plain_json() {
    let spec_of = |options: &str| {
        let body = format!("let calls = 0; {}", service(options));
        declare(&body).expect(options).declaration.services["web"].clone()
    };
    let plain = spec_of("replicas: 1, env: { A: 'é', generate: '' }, command: ['a', 'b']");
    let plain_without_key = spec_of("replicas: 1, env: { A: 'é' }, command: ['a', 'b']");
    assert_eq!((plain.env.len(), plain_without_key.env.len()), (2, 1));
    for options in [
        "replicas: 1, env: { A: 'é' }, command: ['a', 'b'], user: undefined",
        "get replicas() { return ++calls; }, env: { A: 'é' }, command: ['a', 'b']",
        "replicas: 1, env: { A: new String('é') }, command: ['a', 'b']",
        "replicas: 1, env: { toJSON: () => ({ A: 'é' }) }, command: ['a', 'b']",
        "replicas: 1, env: new Proxy({ A: 'é' }, {}), command: Object.assign(['a', 'b'], { c: 1 })",
    ] {
        assert_eq!(spec_of(options), plain_without_key, "{options}");
    }
}

#[test]
fn a_value_that_would_be_converted_is_refused_with_its_place() {
    let changed = "`env.A` has a secret that was cut, encoded or otherwise changed";
    let misplaced = "a secret is used where it cannot get its value";
    for (body, expected) in [
        (service("env: { A: `${pw}`.toUpperCase() }"), changed),
        (service("env: { A: `${pw}`.slice(1, 4) }"), "slice() cannot work on a text with a secret"),
        (service("env: { A: `a@${pw}`.replace(/@/g, '%40') }"), "replace() cannot work"),
        (service("env: { A: `${pw}/a`.replaceAll('http', 'ws') }"), "replaceAll() cannot work"),
        (service("env: { A: `${pw}`.split(':')[0] }"), "split() cannot work"),
        (service("env: { A: `${pw}`.trim() }"), "trim() cannot work"),
        (service("env: { A: encodeURIComponent(pw) }"), changed),
        (service("env: { A: Object.assign(new URL('db://a'), { password: pw }) }"), changed),
        ("new URL('/a', pw);".into(), "cannot take apart a secret that is a URL"),
        (service("env: { A: Buffer.from(`a:${pw}`).toString('hex') }"), "cannot encode a secret"),
        (service("env: { A: btoa(`a:${pw}`) }"), "btoa() cannot encode a secret"),
        (service("command: ['sh', '-c', `run ${pw}`]"), "`command.2` has a secret inside a text"),
        (service("user: `${pw}`"), "`user` has a secret inside a text"),
        (service("env: { [pw]: 'a' }"), misplaced),
        (service("env: new Map([['A', 'b']])"), "`env` must be plain data, not a Map"),
        (service("env: (async () => ({}))()"), "not a Promise: is an `await` missing?"),
        (service("after: cluster.service('db')"), "`after` must be plain data, not a Service"),
        (service("env: { A: `${{}}` }"), "`env.A` has the text [object Object]"),
        ("cluster.volume('a', new Set());".into(), "must be plain data, not a Set"),
        ("await cluster.key('a').set(`${pw}`);".into(), misplaced),
        ("await run('echo', [pw]);".into(), misplaced),
        (
            "await crypto.subtle.digest('SHA-1', new TextEncoder().encode(pw));".into(),
            "cannot have a secret",
        ),
        (
            "await fetch('http://a.test/', { method: 'PUT', body: { pw } });".into(),
            "JSON.stringify(body)",
        ),
        ("throw new Error(`wrong: ${pw}`);".into(), "Error: wrong: [secret]"),
    ] {
        let error = declare(&body).expect_err(&body);
        assert!(error.starts_with("cluster.js:2:") && error.contains(expected), "{body}: {error}");
    }
}

#[test]
fn a_version_of_an_earlier_release_declares_what_it_did() {
    let body = service("env: { A: `a:${pw}`, B: pw }, hosts: new Map()");
    let declared = declare_with("", &body, true, &Session::default()).expect("it ran then");
    assert_eq!(declared.declaration.services["web"].env["A"], "a:[object Object]");
}

#[test]
fn a_request_gets_the_value_of_a_secret_and_the_script_never_does() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("the socket is bound");
    let address = listener.local_addr().expect("the socket is bound");
    let server = thread::spawn(move || {
        let (mut connection, _) = listener.accept().expect("the script connects");
        let request = read_request(&connection).expect("it sends a request");
        let head = "HTTP/1.1 307 Moved\r\nlocation: /hunter2\r\nlink: </2?key=hunter2>";
        write!(connection, "{head}\r\ncontent-length: 11\r\n\r\nto /hunter2").expect("it waits");
        request
    });
    let body = format!(
        "const url = new URL(`http://ann:${{pw}}@{address}/bot${{pw}}`);
         url.searchParams.set('key', pw);
         const utf8 = new TextEncoder();
         const sign = async (key) => new Uint8Array(await crypto.subtle.sign('HMAC',
           await crypto.subtle.importKey('raw', key, {{ name: 'HMAC', hash: 'SHA-256' }}, false, ['sign']),
           utf8.encode('a'))).join();
         const answer = await fetch(url, {{ method: 'POST', body: JSON.stringify({{ pw }}) }});
         console.log(answer.status, answer.headers.get('location'), answer.url.split('/')[3], `${{pw}}`);
         const {{ text, headers }} = answer;
         console.table([headers.get('link'), (await text()).toUpperCase()]);
         console.log(await sign(utf8.encode(pw)) === await sign(utf8.encode('hunter2')));
         await fetch(`http://{CLOSED_PORT}/${{pw}}`);"
    );
    let session = Session::default();
    let error = declare_with("", &body, false, &session).expect_err("the last port is closed");
    assert!(error.contains("/[secret]: Connection refused"), "{error}");
    assert_eq!(
        session.lines(),
        [
            "log: 307 /[secret] bot[secret]?key=[secret] [secret]",
            "log: 0: \"</2?key=[secret]>\"",
            "log: 1: \"TO /[SECRET]\"",
            "log: true"
        ]
    );
    let request = server.join().expect("the server ends");
    assert_eq!(request.head[0], "POST /bothunter2?key=hunter2 HTTP/1.1");
    assert!(
        request.head.iter().any(|line| line.ends_with("Basic YW5uOmh1bnRlcjI=")),
        "{:?}",
        request.head
    );
    assert_eq!(request.body, br#"{"pw":"hunter2"}"#);
}

#[test]
fn data_is_imported_and_other_imports_name_the_way_that_works() {
    let import =
        |imports: &str, body: &str| declare_with(imports, body, false, &Session::default());
    let both = "import a from './a.json' with { type: 'json' }; import b from './a.yaml' with { type: 'text' };";
    let declared = import(both, "cluster.key('k').set(a.n[0] + b);").expect("both are data");
    assert_eq!(declared.declaration.keys["k"], "1n: 1\n");
    for (imports, expected) in [
        ("import a from './bad.json' with { type: 'json' };", "SyntaxError: bad.json: "),
        ("import { n } from './a.ts';", "Disco does not run TypeScript: compile it first"),
        ("import { z } from 'zod';", "`npx esbuild zod --bundle"),
        ("import net from 'net';", "a script has no sockets: call fetch()"),
        ("import fs from 'node:fs';", "to read a file, import it"),
    ] {
        let error = import(imports, "").expect_err(imports);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn what_has_no_effect_gets_a_warning() {
    let session = Session::default();
    let body = "for (const n of [1, 2]) n.toLocaleString('en', { notation: 'scientific' });
                [1].forEach(async () => { await delay(60000); cluster.key('k').set('v'); });";
    declare_with("", body, false, &session).expect("these are only warnings");
    let [option, timer] = &session.lines()[..] else { panic!("{:?}", session.lines()) };
    assert!(option.contains("warning: cluster.js:2:") && option.contains("`notation`"), "{option}");
    assert!(timer.contains("still pending"), "{timer}");
}

#[test]
fn a_timer_takes_a_schedule_with_its_zone() {
    let body = "every({ cron: '@daily', zone: 'Asia/Tokyo' }, function report() {}); every('0 9 * * 1', () => {});";
    let hooks = declare(body).expect("both are schedules").to_be_called();
    assert!(matches!(hooks[0].kind, RegistrationKind::Schedule(_)));
    let names = hooks.iter().map(|hook| format!("{} {}", hook.kind, hook.function));
    assert!(names.eq(["every(0 0 * * *, Asia/Tokyo) report", "every(0 9 * * 1, UTC) "]));
    let error = declare("every('0 9 * *', () => {});").expect_err("a field is missing");
    assert!(error.contains("a schedule has five fields"), "{error}");
}

#[test]
fn a_call_waits_for_a_timeout_only_after_ref() {
    let session = Session::default();
    let mut host = ScriptHost::for_cluster(options(memory(&[("cluster.js", INIT)])));
    let mut call = |text: &str| smol::block_on(host.evaluate(text, "c", &session));
    call("setTimeout(console.log, 20, 'late').ref(); setTimeout(() => {}, 1e6).unref();")
        .expect("ends");
    assert_eq!(session.lines(), ["log: late"]);
    call("setTimeout(console.log, 6e4, 'watchdog'); delay(1e6);").expect("both are dropped");
    assert!(session.lines().last().is_some_and(|line| line.contains("still pending")));
    let error = call("setTimeout(() => {}, 1e6).ref()").expect_err("it cannot run").user_message();
    assert!(error.contains("only after the time limit of a hook"), "{error}");
}

#[test]
fn a_call_lasts_until_its_intervals_are_cleared() {
    let session = Session::default();
    let polls = "let n = 0; const id = setInterval(() => ++n === 3 && console.log(n, clearInterval(id)), 5);";
    let mut host = ScriptHost::for_cluster(options(memory(&[("cluster.js", INIT)])));
    smol::block_on(host.evaluate(polls, "c", &session)).expect("it ends");
    assert_eq!(session.lines(), ["log: 3 undefined"]);
}
