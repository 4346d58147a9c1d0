//! Tests which settings are accepted, which are refused, and what the error messages say.

use super::*;

/// Parses a configuration. `words` contains both flags and variables. A variable is written as
/// `DISCO_NAME=value`. `file` is the text of the configuration file, or empty if there is no file.
fn parse(words: &[&str], file: &str) -> Result<Config, String> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (variables, flags): (Vec<&str>, Vec<&str>) =
        words.iter().partition(|word| word.starts_with("DISCO_"));
    let mut arguments: Vec<OsString> = flags.into_iter().map(OsString::from).collect();
    if !file.is_empty() {
        let path = folder.path().join("disco.toml");
        fs::write(&path, file).expect("the file can be written");
        arguments.extend(["--config".into(), path.into()]);
    }
    let variable = |name: &str| {
        variables.iter().find_map(|v| Some(v.strip_prefix(name)?.strip_prefix('=')?.into()))
    };
    let message = |e: ConfigError| format!("{e} | {}", e.hint().unwrap_or_default());
    match Config::parse(arguments, variable).map_err(message)? {
        Invocation::Run(config) => Ok(*config),
        other => panic!("{words:?} is {other:?}"),
    }
}

const D: &str = "--data-dir=/d";

#[test]
fn a_flag_wins_over_a_variable_and_a_variable_over_the_file() {
    let all = |words: &[&str]| {
        parse(words, "data_dir = '/d'\nname = 'file'")
            .expect("the config is valid")
            .name
            .expect("the config has a name")
    };
    assert_eq!(all(&[]), "file");
    assert_eq!(all(&["DISCO_NAME=variable"]), "variable");
    assert_eq!(all(&["DISCO_NAME=variable", "--name", "flag"]), "flag");
}

#[test]
fn a_data_dir_alone_is_a_valid_configuration_with_the_documented_defaults() {
    let config = parse(&[D], "").expect("a data dir is enough");
    assert_eq!(config.listen.to_string(), "0.0.0.0:5080");
    assert_eq!(
        (
            config.heartbeat_interval_ms,
            config.election_timeout_min_ms,
            config.election_timeout_max_ms
        ),
        (200, 1000, 2000)
    );
    assert_eq!(config.external_commands_max, 16, "the help text says 16");
    assert!(
        !config.originate
            && config.seeds.is_empty()
            && config.token.is_none()
            && config.provider.is_none()
    );
}

#[test]
fn a_file_with_many_settings_is_read() {
    let file = "name = 'n2'\nlisten = '127.77.3.2:5080'\nadvertise = '127.77.3.2:5080'\nseeds = \
                ['127.77.3.1:5080', 'node.example']\ntoken = 'DISCO1-abc-def'\ncluster_id = \
                '0123456789abcdef'\ncluster_name = 'demo'\ninstance = 'i-2'\ndata_dir = \
                'data'\nheartbeat_interval = '100ms'\nelection_timeout_min = \
                '0.5s'\nelection_timeout_max = '1s'\nexternal_commands_max = 3\nlog = \
                'warn,agent=debug'\n[labels]\nzone = 'a'\n[provider]\nkind = 'local'\nroot = \
                '../..'\nbinary = 'discod'\n";
    let config = parse(&[], file).expect("the config is valid");
    assert_eq!(config.seeds, ["127.77.3.1:5080", "node.example:5080"]);
    assert_eq!(
        (
            config.heartbeat_interval_ms,
            config.election_timeout_min_ms,
            config.external_commands_max
        ),
        (100, 500, 3)
    );
    assert_eq!(config.cluster_id, Some(ClusterId(0x0123_4567_89ab_cdef)));
    assert_eq!(config.labels.get("zone").map(String::as_str), Some("a"));
    let folder =
        config.file.as_deref().and_then(Path::parent).expect("the config comes from a file");
    assert_eq!(
        config.data_dir,
        folder.join("data"),
        "paths in a file must be relative to the file's folder"
    );
    let Some(ProviderConfig::Local { root, binary }) = &config.provider else {
        panic!("{:?}", config.provider)
    };
    assert_eq!((root.clone(), binary.clone()), (folder.join("../.."), folder.join("discod")));
}

#[test]
fn durations_have_a_unit_and_older_forms_are_still_read() {
    for (text, ms) in [
        ("5m", 300_000),
        ("0.1h", 360_000),
        ("1500ms", 1_500),
        ("1.5s", 1_500),
        (".5m", 0),
        ("+2s", 2_000),
        ("1e1s", 10_000),
        ("2.s", 2_000),
    ] {
        let config = parse(&[D, &format!("--lost-after={text}")], "");
        assert_eq!(config.map_or(0, |config| config.lost_after_ms), ms, "{text}");
    }
}

#[test]
fn flags_and_variables_can_set_what_the_file_can() {
    let words = [
        D,
        "--provider-kind=local",
        "--provider-root=/p",
        "DISCO_PROVIDER_BINARY=/b",
        "--labels=a=1,b=2",
        "--registry-mirrors=https://a.example/hub/,http://127.0.0.1:5000",
        "--seeds=10.0.0.1, 10.0.0.2:99,[::1]",
        "--token=DISCO1-a-b",
        "DISCO_LISTEN=[::]:5080",
        "--detach",
    ];
    let config = parse(&words, "").expect("the config is valid");
    assert_eq!(
        config.provider,
        Some(ProviderConfig::Local { root: "/p".into(), binary: "/b".into() })
    );
    let there = parse(
        &[D],
        "[provider]\nkind = 'aws'\nregion = 'eu-central-1'\nendpoint = 'http://127.0.0.1:5000'",
    )
    .expect("the config is valid");
    let aws = ProviderConfig::Aws {
        region: "eu-central-1".into(),
        endpoint: Some("http://127.0.0.1:5000".into()),
    };
    assert_eq!(there.provider, Some(aws));
    assert_eq!(config.labels.len(), 2);
    assert_eq!(config.registry_mirrors, ["https://a.example/hub", "http://127.0.0.1:5000"]);
    assert_eq!(config.seeds, ["10.0.0.1:5080", "10.0.0.2:99", "[::1]:5080"]);
    assert!(config.detach && config.listen.is_ipv6());
    assert!(parse(&[D, "--originate"], "").expect("the switch is valid").originate);
    assert!(
        !parse(&[D, "--originate=false"], "originate = true")
            .expect("the switch is valid")
            .originate
    );
}

#[test]
fn an_invalid_setting_is_refused_with_its_name() {
    let cases: &[(&[&str], &str, &[&str])] = &[
        (&[], "", &["no data dir", "--data-dir"]),
        (&[D], "nam = 'x'", &["unknown key `nam`", "disco.toml", "did you mean `name`"]),
        (
            &[D],
            "election_timeout = '1s'",
            &["unknown key `election_timeout`", "`election_timeout_m"],
        ),
        (&[D], "quorum = 3", &["unknown key `quorum`", "--help"]),
        (
            &[D],
            "[provider]\nkind = 'local'\nroots = '/'",
            &["unknown key `provider.roots`", "`provider.root`"],
        ),
        (&[D], "[provider]\nmemory = '1GiB'", &["`memory` is below [provider]", "top of the file"]),
        (&[D], "[lables]\na = 'b'", &["unknown key `lables`", "`labels`"]),
        (&[D, "--seed=x"], "", &["unknown flag `--seed`", "`--seeds`"]),
        (&[D, "-x"], "", &["unknown flag `-x`"]),
        (&[D, "start"], "", &["unexpected argument `start`"]),
        (&[D, "--name=a", "--name=b"], "", &["`--name` is given twice"]),
        (&[D, "--name"], "", &["--name"]),
        (&[D, "--name=a b"], "", &["`--name` cannot be `a b`", "1 to 64"]),
        (&[D], "name = 7", &["`name` in ", "cannot be `7`"]),
        (&[D, "--listen=5080"], "", &["`--listen` cannot be `5080`", "0.0.0.0:5080"]),
        (&[D, "DISCO_LISTEN=localhost:1"], "", &["`DISCO_LISTEN` cannot be `localhost:1`"]),
        (&[D, "--advertise=0.0.0.0:5080"], "", &["`--advertise` cannot be `0.0.0.0:5080`"]),
        (&[D, "--advertise=10.0.0.1:0"], "", &["`--advertise`"]),
        (&[D, "--advertise=10.0.0.256:1"], "", &["`--advertise`"]),
        (
            &[D, "--advertise=a:1", "--bind-interface=eth0"],
            "",
            &["`--advertise` and `--bind-interface` do not go together"],
        ),
        (&[D, "--seeds=a b"], "", &["`--seeds` cannot be `a b`"]),
        (&[D, "--seeds=http://x/y"], "", &["`--seeds`"]),
        (&[D, "--seeds=file://x"], "", &["`--seeds`"]),
        (
            &[D, "--originate-after=1ms"],
            "",
            &["`--originate-after` cannot be `1ms`", "1s to 3600s"],
        ),
        (&[D, "--originate=maybe"], "", &["`--originate` cannot be `maybe`", "true or false"]),
        (
            &[D, "--registry-mirrors=http://a.example"],
            "",
            &["`--registry-mirrors` cannot be", "http:// only for"],
        ),
        (
            &[D],
            "registry_mirrors = ['a.example']",
            &["`registry_mirrors` in", "https://mirror.example"],
        ),
        (&[D, "--labels=a"], "", &["`--labels` cannot be `a`"]),
        (&[D], "labels = { a = 1 }", &["`labels` in"]),
        (&[D, "--cluster-id=XYZ"], "", &["`--cluster-id` cannot be `XYZ`", "16 lower-case"]),
        (
            &[D, "--heartbeat-interval=200"],
            "",
            &["`--heartbeat-interval` cannot be `200`", "50ms to 5s"],
        ),
        (&[D, "--heartbeat-interval=1ms"], "", &["`--heartbeat-interval`"]),
        (&[D, "--heartbeat-interval=infs"], "", &["`--heartbeat-interval`"]),
        (&[D, "--heartbeat-interval=1s"], "", &["heartbeat 1000ms", "twice heartbeat_interval"]),
        (&[D, "--election-timeout-min=2s"], "", &["2000ms to 2000ms"]),
        (
            &[D, "--external-commands-max=0"],
            "",
            &["`--external-commands-max` cannot be `0`", "1 to 16"],
        ),
        (&[D, "--external-commands-max=17"], "", &["`--external-commands-max`"]),
        (&[D, "--log=loud"], "", &["`--log` cannot be `loud`", "debug"]),
        (&[D, "--token=DISCO1-a-b", "--token-file=/x"], "", &["do not go together"]),
        (
            &[D, "--provider-kind=gcp"],
            "",
            &["`--provider-kind` cannot be `gcp`", "local, aws or script"],
        ),
        (&[D, "--provider-kind=aws"], "", &["`--provider-kind` needs `provider.region`"]),
        (
            &[D, "--provider-kind=aws", "--provider-region=EU"],
            "",
            &["`--provider-region` cannot be `EU`"],
        ),
        (&[D, "--provider-endpoint=ftp://x"], "", &["`--provider-endpoint` cannot be `ftp://x`"]),
        (&[D, "--provider-kind=local"], "", &["`--provider-kind` needs `provider.root`"]),
        (&[D, "--image=/i", "--originate"], "", &["`--image` needs `seeds`", "seeds = ["]),
        (&[D, "--image=/i", "--seeds="], "", &["`--image` needs `seeds`"]),
        (&[D, "--provider-root=/p"], "", &["`--provider-root` needs `provider.kind`"]),
        (&[D, "--config=/nonexistent/f"], "", &["cannot read /nonexistent/f"]),
        (&[D], "name = 'a\nb = 1", &["disco.toml is not a valid configuration file: line 1"]),
        (&[D], "name = 'a'\nname = 'b'", &["line 2"]),
        (&[D], "\nname\u{a0}= 'a'", &["line 2", "no-break space (U+00A0)"]),
        (&[D], "name =\u{a0}'a'\r\nx\u{a0}=\u{a0}1", &["line 1", "no-break space (U+00A0)"]),
        (&[D], "seeds\u{202f}= [\n'a']", &["line 1", "no-break space (U+202F)"]),
    ];
    for (words, file, expected) in cases {
        let message = parse(words, file).expect_err(&format!("{words:?} {file:?} must be refused"));
        for part in *expected {
            assert!(
                message.contains(part),
                "{words:?} {file:?}: {message:?} does not contain {part:?}"
            );
        }
    }
    let message =
        parse(&[D], &format!("# {}\n", "x".repeat(70_000))).expect_err("a large file is refused");
    assert!(message.contains("larger than 65536 bytes"), "{message}");
    let message = parse(&[D], "name = 'a\u{a0}b' c").expect_err("the line has two values");
    assert!(!message.contains("no-break"), "{message}");
}

#[test]
fn the_token_is_never_shown() {
    let secret = "DISCO1-digest-verysecret";
    let config = parse(&[D, &format!("--token={secret}")], "").expect("the config is valid");
    assert_eq!(config.token.as_ref().map(Secret::expose), Some(secret));
    assert!(!format!("{config:?}").contains("verysecret"));
    for (words, file) in [
        (vec![D, "--token=verysecret"], String::new()),
        (vec![D], "token = 'verysecret".into()),
        (vec![D], "token = 'verysecret' 3".into()),
    ] {
        let message = parse(&words, &file).expect_err("a malformed value is refused");
        assert!(!message.contains("verysecret"), "{message}");
    }
}

#[test]
fn a_token_file_holds_one_token() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("token");
    fs::write(&path, "DISCO1-a-b\n").expect("the file can be written");
    let flag = format!("--token-file={}", path.display());
    let config = parse(&[D, &flag], "").expect("the config is valid");
    assert_eq!(
        config.join_token().expect("the config is valid").as_ref().map(Secret::expose),
        Some("DISCO1-a-b")
    );
    fs::write(&path, "two words\n").expect("the file can be written");
    let message = config.join_token().expect_err("a file without a token is refused").to_string();
    assert!(
        message.contains("contains no join token") && !message.contains("two words"),
        "{message}"
    );
    // The configuration must be valid without the token file, because a node that has joined no
    // longer needs the file.
    fs::remove_file(&path).expect("the file exists");
    let config = parse(&[D, &flag], "").expect("the config is valid");
    let message = config.join_token().expect_err("a missing file is an error").to_string();
    assert_eq!(message, format!("cannot read {}", path.display()));
}

#[test]
fn help_names_every_key() {
    let text = help();
    for key in KEYS {
        assert!(
            text.contains(&format!("--{} ", key.flag()))
                || text.contains(&format!("--{}\n", key.flag())),
            "{}",
            key.name
        );
    }
    let asks = |words: &[&str]| {
        Config::parse(words.iter().map(OsString::from), |_| None).expect("the config is valid")
    };
    assert!(matches!(asks(&["--help"]), Invocation::Help));
    assert!(matches!(asks(&["-V"]), Invocation::Version));
}

#[test]
fn the_advertised_address_comes_from_the_settings() {
    let advertised = |words: &[&str], bound: &str| {
        let config = parse(&[&[D], words].concat(), "").expect("the config is valid");
        config.advertised(bound.parse().expect("a valid address")).map_err(|e| e.to_string())
    };
    assert_eq!(
        advertised(&["--advertise=node.example:80"], "0.0.0.0:1"),
        Ok("node.example:80".into())
    );
    assert_eq!(advertised(&[], "127.1.2.3:77"), Ok("127.1.2.3:77".into()));
    assert_eq!(advertised(&["--bind-interface=lo"], "0.0.0.0:77"), Ok("127.0.0.1:77".into()));
    let error = advertised(&["--bind-interface=nosuch0"], "0.0.0.0:77")
        .expect_err("an unknown interface is refused");
    assert!(error.contains("`nosuch0`"), "{error}");
}

#[test]
fn a_machine_with_only_ipv6_addresses_listens_on_ipv6() {
    let machine = |ips: &[&str]| -> Vec<(String, IpAddr)> {
        ips.iter().map(|ip| ("eth0".into(), ip.parse().expect("an address"))).collect()
    };
    for (ips, advertise, listen) in [
        (&["127.0.0.1", "10.0.0.5", "2001:db8::5"][..], None, "0.0.0.0:5080"),
        (&["127.0.0.1", "::1", "fe80::5", "2001:db8::5"], None, "[::]:5080"),
        (&["127.0.0.1", "10.0.0.5"], Some("[2001:db8::5]:5080"), "[::]:5080"),
        (&["127.0.0.1", "fe80::5"], None, "0.0.0.0:5080"),
        (&[], None, "0.0.0.0:5080"),
    ] {
        assert_eq!(
            listens_by_default(advertise, &machine(ips)).to_string(),
            listen,
            "{ips:?} {advertise:?}"
        );
    }
}

#[test]
fn an_address_that_the_node_cannot_serve_is_refused() {
    let both = |listen: &str, advertise: &str| {
        parse(&[D, &format!("--listen={listen}"), &format!("--advertise={advertise}")], "")
    };
    for (listen, advertise, words) in [
        ("127.0.0.1:5080", "10.0.0.5:5080", "only for callers on this machine"),
        ("0.0.0.0:5080", "[2001:db8::5]:5080", "only on IPv4 addresses"),
        ("[2001:db8::5]:5080", "10.0.0.5:5080", "only on an IPv6 address"),
    ] {
        let refused =
            both(listen, advertise).expect_err("other nodes cannot reach the node at this address");
        assert!(
            refused.contains("`--advertise` and `--listen`") && refused.contains(words),
            "{refused}"
        );
    }
    for (listen, advertise) in [
        ("0.0.0.0:5080", "203.0.113.9:6000"),
        ("10.0.0.5:5080", "203.0.113.9:5080"),
        ("[::]:5080", "10.0.0.5:5080"),
        ("127.0.0.1:5080", "127.0.0.2:5080"),
        ("127.0.0.1:5080", "node.example:5080"),
    ] {
        both(listen, advertise).expect("a NAT or a relay may forward to the node");
    }
}
