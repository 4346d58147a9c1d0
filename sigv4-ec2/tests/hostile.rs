//! Tests the client against services that send wrong or endless answers, send nothing, or have no
//! trusted certificate.

use rcgen::{CertificateParams, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivateKeyDer};
use sigv4_ec2::{
    Builder, Chain, Client, Credentials, CredentialsError, Environment, Error, S3, Source as _,
    SystemClock,
};
use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// Answers each connection with `respond` until the process ends. Returns `host:port`.
fn serve(respond: impl Fn(TcpStream) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    let respond = Arc::new(respond);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let respond = Arc::clone(&respond);
            thread::spawn(move || respond(stream));
        }
    });
    address
}

fn builder(url: String) -> Builder {
    let credentials =
        Credentials::new("AKIAIOSFODNN7EXAMPLE", "the-secret", Some("the-session".to_owned()));
    let builder = Client::builder("eu-central-1").environment(Environment::default());
    builder.endpoint(url).credentials(credentials).time_limit(PATIENT)
}

fn ask(address: &str) -> Error {
    ask_within(address, Duration::from_secs(1))
}

/// For answers that the client must read before its time is over, also on a busy machine.
const PATIENT: Duration = Duration::from_secs(10);

fn ask_within(address: &str, limit: Duration) -> Error {
    let client = builder(format!("http://{address}"))
        .time_limit(limit)
        .build()
        .expect("the settings are good");
    let started = Instant::now();
    let error = client.describe_instances(&[], &[]).expect_err("no EC2 answers there");
    // The client gives up at the limit. The assertion allows much more time, because the machine
    // may be slow.
    assert!(started.elapsed() < Duration::from_secs(100), "{:?}", started.elapsed());
    error
}

/// Reads one request: its head and its body (a form). The result is empty if the client closes the
/// connection.
fn request(stream: &mut impl Read) -> String {
    let mut text = Vec::new();
    let mut part = [0; 4096];
    loop {
        let read = stream.read(&mut part).unwrap_or(0);
        if read == 0 {
            return String::new();
        }
        text.extend_from_slice(&part[..read]);
        let head = String::from_utf8_lossy(&text).into_owned();
        if let Some((head, form)) = head.split_once("\r\n\r\n") {
            let length = head.lines().find_map(|line| {
                line.to_ascii_lowercase().strip_prefix("content-length: ").map(str::to_owned)
            });
            // Requests to the metadata service have no form.
            if form.len() >= length.map_or(0, |length| length.parse().expect("a number")) {
                return format!("{head}\r\n\r\n{form}");
            }
        }
    }
}

fn reply(stream: &mut impl Write, status: &str, body: &str) {
    let text = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    // Writing fails if the client has closed the connection, for example at its time limit. That is
    // not a test failure.
    let _ = stream.write_all(text.as_bytes());
    let _ = stream.flush();
}

#[test]
fn an_answer_without_end_is_cut_off() {
    let address = serve(|mut stream| {
        request(&mut stream);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n");
        let chunk = format!("10000\r\n{}\r\n", "<".repeat(0x10000));
        while stream.write_all(chunk.as_bytes()).is_ok() {}
    });
    let error = ask_within(&address, PATIENT).to_string();
    assert!(error.contains("longer than 8388608 bytes"), "{error}");
}

#[test]
fn headers_without_end_are_cut_off() {
    let address = serve(|mut stream| {
        request(&mut stream);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n");
        while stream.write_all(b"x-more: and more and more and more\r\n").is_ok() {}
    });
    assert!(matches!(ask(&address), Error::Transport { .. }));
}

#[test]
fn a_call_to_a_silent_or_slow_service_ends_in_time() {
    // Reads until the client closes the connection, and sends nothing.
    let silent = serve(|mut stream| while stream.read(&mut [0; 512]).is_ok_and(|read| read > 0) {});
    let error = ask(&silent);
    assert!(error.is_ambiguous() && matches!(error, Error::Transport { .. }), "{error}");
    let dripping = serve(|mut stream| {
        request(&mut stream);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n");
        while stream.write_all(b" ").is_ok() {
            thread::park_timeout(Duration::from_millis(100));
        }
    });
    assert!(ask(&dripping).is_ambiguous());
}

#[test]
fn the_error_for_an_invalid_answer_contains_no_secret() {
    let table = [
        ("200 OK", "not XML at all", "cannot be read: it is not XML"),
        (
            "200 OK",
            "<a><reservationSet><item><instancesSet><item/></instancesSet></item></\
             reservationSet></a>",
            "<item> has no <instanceId>",
        ),
        ("302 Found", "", "HTTP 302"),
        ("418 I'm a teapot", "<html>", "HTTP 418"),
        (
            "403 Forbidden",
            "<ErrorResponse><Error><Code>SignatureDoesNotMatch</Code><Message>the-secret \
             x-amz-security-token:the-session</Message></Error></ErrorResponse>",
            "SignatureDoesNotMatch: (hidden) x-amz-security-token:(hidden)",
        ),
    ];
    for (status, body, part) in table {
        let address = serve(move |mut stream| {
            request(&mut stream);
            reply(&mut stream, status, body);
        });
        let error = ask_within(&address, PATIENT);
        let shown = format!("{error} {error:?}");
        assert!(shown.contains(part), "{shown}");
        assert!(!shown.contains("the-secret") && !shown.contains("the-session"), "{shown}");
    }
}

/// Each page arrives within the time limit, but all pages together take longer. The limit applies
/// to the whole call, so the call must fail.
#[test]
fn slow_pages_share_the_time_limit_of_one_call() {
    let address = serve(|mut stream| {
        while !request(&mut stream).is_empty() {
            thread::park_timeout(Duration::from_millis(300));
            reply(&mut stream, "200 OK", "<a><reservationSet/><nextToken>on</nextToken></a>");
        }
    });
    let error = ask_within(&address, PATIENT);
    assert!(matches!(error, Error::TimeLimit { .. }), "{error}");
}

#[test]
fn a_time_limit_may_be_infinite() {
    let address = serve(|mut stream| {
        request(&mut stream);
        reply(&mut stream, "200 OK", "<a><reservationSet/></a>");
    });
    let client = builder(format!("http://{address}"))
        .time_limit(Duration::MAX)
        .build()
        .expect("the settings are good");
    assert_eq!(client.describe_instances(&[], &[]).expect("the service answers"), []);
}

#[test]
fn endless_pages_end_with_an_error() {
    let address = serve(|mut stream| {
        while !request(&mut stream).is_empty() {
            reply(&mut stream, "200 OK", "<a><reservationSet/><nextToken>on</nextToken></a>");
        }
    });
    let client = builder(format!("http://{address}"))
        .time_limit(Duration::from_secs(60))
        .build()
        .expect("the settings are good");
    let error = client.describe_instances(&[], &[]).expect_err("no EC2 answers there").to_string();
    assert_eq!(error, "DescribeInstances has more than 100 pages of results; use narrower filters");
}

/// Starts a service with TLS. Returns its address and its self-signed certificate as PEM.
fn serve_tls() -> (String, String) {
    let key = KeyPair::generate().expect("ring makes keys");
    let certificate = CertificateParams::new(vec!["localhost".to_owned()])
        .and_then(|params| params.self_signed(&key))
        .expect("the names are valid");
    #[expect(deprecated, reason = "the programs use ring too")]
    let config =
        ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config =
        config.with_safe_default_protocol_versions().expect("ring has them").with_no_client_auth();
    let private = PrivateKeyDer::try_from(key.serialize_der()).expect("the key is valid");
    let config = Arc::new(
        config
            .with_single_cert(vec![certificate.der().clone()], private)
            .expect("the key belongs to the certificate"),
    );
    let address = serve(move |stream| {
        let mut stream = StreamOwned::new(
            ServerConnection::new(Arc::clone(&config)).expect("the settings are good"),
            stream,
        );
        let mut first = [0; 1];
        // A client that does not trust the certificate sends an alert instead of a request.
        if stream.read_exact(&mut first).is_ok() {
            request(&mut (&first[..]).chain(&mut stream));
            reply(&mut stream, "200 OK", "<a><reservationSet/></a>");
        }
    });
    (address.replace("127.0.0.1", "localhost"), certificate.pem())
}

#[test]
fn https_works_only_with_a_certificate_of_a_trusted_ca() {
    let (address, pem) = serve_tls();
    let trusting = builder(format!("https://{address}"))
        .trusted_roots(pem.clone())
        .build()
        .expect("the settings are good");
    assert_eq!(trusting.describe_instances(&[], &[]).expect("the client trusts the CA"), []);

    let others = builder(format!("https://{address}")).build().expect("the settings are good");
    let error = others.describe_instances(&[], &[]).expect_err("its CA is not trusted");
    assert!(matches!(error, Error::Transport { .. }), "{error}");

    let folder = tempfile::tempdir().expect("a folder");
    let bundle = folder.path().join("roots.pem");
    std::fs::write(&bundle, &pem).expect("this test made the file");
    let environment = |path: &str| Environment::from_iter([("AWS_CA_BUNDLE", path)]);
    let named = builder(format!("https://{address}"))
        .environment(environment(bundle.to_str().expect("the text is ASCII")));
    assert_eq!(
        named
            .build()
            .expect("the settings are good")
            .describe_instances(&[], &[])
            .expect("the client trusts the CA"),
        []
    );
    let missing = builder(format!("https://{address}"))
        .environment(environment("/nonexistent/roots.pem"))
        .build();
    assert!(
        missing
            .expect_err("there is no such file")
            .to_string()
            .contains("AWS_CA_BUNDLE=/nonexistent/roots.pem")
    );

    std::fs::write(&bundle, "# no certificate\n").expect("this test made the file");
    let path = bundle.to_str().expect("the text is ASCII");
    let error = builder(format!("https://{address}"))
        .environment(environment(path))
        .build()
        .expect_err("the file has no certificate");
    assert!(
        matches!(&error, Error::Setting { setting, .. } if *setting == format!("AWS_CA_BUNDLE={path}")),
        "{error:?}"
    );
    assert!(builder(format!("https://{address}")).trusted_roots("").build().is_err());
}

/// Tests two metadata services. One is busy only for the first token request. The other is always
/// busy.
#[test]
fn a_busy_metadata_service_is_asked_again_and_not_treated_as_missing() {
    for (status, found) in [("503 Busy", true), ("503 Always", false)] {
        let asked = AtomicUsize::new(0);
        let address = serve(move |mut stream| {
            let request = request(&mut stream);
            let is_busy =
                !found || (request.starts_with("PUT") && asked.fetch_add(1, Ordering::SeqCst) == 0);
            let role = r#"{"AccessKeyId":"ASIA","SecretAccessKey":"s","Token":"t","Expiration":"2099-01-01T00:00:00Z"}"#;
            match request.split(' ').nth(1).unwrap_or_default() {
                _ if is_busy => reply(&mut stream, status, ""),
                path if path.ends_with("/role") => reply(&mut stream, "200 OK", role),
                _ => reply(&mut stream, "200 OK", "role"),
            }
        });
        let url = format!("http://{address}");
        let environment = Environment::from_iter([
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", url.as_str()),
            ("HOME", "/nonexistent"),
        ]);
        let chain = Chain::new(environment, None, Arc::new(SystemClock::new()));
        match chain.credentials() {
            Ok(credentials) => assert!(found && credentials.key() == "ASIA"),
            Err(error) => {
                assert!(!found && matches!(error, CredentialsError::Imds { .. }), "{error}")
            }
        }
    }
}

#[test]
fn the_error_for_an_invalid_region_or_address_names_it() {
    let address = |url: &str| {
        builder(url.to_owned()).build().expect_err("the address is invalid").to_string()
    };
    for wrong in ["", "127.0.0.1:80", "ftp://127.0.0.1", "http://", "https:///path"] {
        assert_eq!(address(wrong), format!("cannot use endpoint `{wrong}`"));
    }
    let region =
        Client::builder("evil.example/").build().expect_err("the region is invalid").to_string();
    assert_eq!(region, "cannot use region `evil.example/`");
}

#[test]
fn the_code_of_a_400_decides_whether_an_s3_call_is_repeated() {
    static REPORTS: AtomicUsize = AtomicUsize::new(0);
    for (code, is_repeated) in [("RequestTimeout", true), ("SlowDown", true), ("InvalidURI", false)]
    {
        let requests = AtomicUsize::new(0);
        let address = serve(move |mut stream| {
            while !request(&mut stream).is_empty() {
                if requests.fetch_add(1, Ordering::SeqCst) == 0 {
                    let error = format!("<Error><Code>{code}</Code></Error>");
                    reply(&mut stream, "400 Bad Request", &error);
                } else {
                    reply(&mut stream, "200 OK", "");
                }
            }
        });
        let key = Credentials::new("key", "secret", None);
        let s3 = S3::new(&format!("http://{address}"), "us-east-1", "bucket", key)
            .on_retry(|_, _| _ = REPORTS.fetch_add(1, Ordering::SeqCst));
        let mut file = tempfile::tempfile().expect("a temporary file");
        file.write_all(b"abc").expect("the disk works");
        assert_eq!(s3.put("a", &file, "unchecked").is_ok(), is_repeated, "{code}");
        assert_eq!(REPORTS.swap(0, Ordering::SeqCst), usize::from(is_repeated), "{code}");
    }
}
