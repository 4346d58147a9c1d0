//! Resolves seeds, at which a node or `disco` looks for the managers. A seed is an IP address, a
//! host name, or the `file` or `https` URL of a list of further seeds.
//!
//! A list has one seed per line; `#` starts a comment. A node that wants to join reads the list
//! again each time it contacts the seeds, so it picks up changes to the list. An unreadable list is
//! not an error: the other seeds may be enough.

use disco_model::{
    base::limits::{SEED_LIST_BYTES_MAX, SEEDS_MAX},
    cluster::seeds::{is_list, seed_address},
};
use disco_os::{helpers, plain_file, syscall};
use std::{
    io::{self, Read},
    net::{Ipv6Addr, SocketAddr, ToSocketAddrs},
    path::Path,
    time::Duration,
};

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Resolves seeds to at most `SEEDS_MAX` addresses at which managers may be found. A seed is an
/// address, a host name, or the URL of a list of these.
///
/// Returns all IP addresses of each name, because the first one that accepts a connection may not
/// be a manager. A name that does not resolve stays in the result, so that the attempt to connect
/// reports why.
pub async fn resolve(seeds: &[String]) -> Vec<String> {
    let mut resolved: Vec<String> = Vec::new();
    for address in addresses(seeds).await {
        let look_up = |name: String| {
            name.to_socket_addrs().map_or(vec![name.clone()], |socket_addresses| {
                socket_addresses.map(|address| address.to_string()).collect()
            })
        };
        let ip_addresses = if address.parse::<SocketAddr>().is_ok() {
            vec![address]
        } else {
            helpers::unblock(move || look_up(address)).await
        };
        add(&mut resolved, ip_addresses);
    }
    resolved
}

/// Returns whether at least one seed (an address, host name or list of managers) can be looked up
/// with a definite result. An unknown host name and a 404 for a list are definite too, but an
/// unreadable file is not. If no seed has such a result, finding no manager proves nothing: a
/// cluster may exist, but be hidden by a network failure.
pub async fn any_answers(seeds: &[String]) -> bool {
    let answers = |seed: &String| match is_list(seed) {
        true => fetch(seed, None).is_ok_and(|text| parse(&text.unwrap_or_default()).is_ok()),
        false => {
            seed.parse::<SocketAddr>().is_ok()
                || seed.rsplit_once(':').is_some_and(|(host, _)| syscall::is_lookup_answered(host))
        }
    };
    let seeds = seeds.to_vec();
    helpers::unblock(move || seeds.iter().any(answers)).await
}

/// Appends the addresses that `all` does not have yet, up to a total of `SEEDS_MAX`.
fn add(all: &mut Vec<String>, more: Vec<String>) {
    for address in more {
        if !all.contains(&address) && all.len() < SEEDS_MAX {
            all.push(address);
        }
    }
}

/// Replaces each list among the seeds with its content. Returns the first `SEEDS_MAX` addresses, in
/// order and without duplicates.
async fn addresses(seeds: &[String]) -> Vec<String> {
    let mut addresses: Vec<String> = Vec::new();
    for seed in seeds {
        let listed = match is_list(seed) {
            false => vec![seed.clone()],
            true => read(seed).await.unwrap_or_else(|error| {
                log::warn!("cannot read the seeds in {seed}: {error}");
                Vec::new()
            }),
        };
        add(&mut addresses, listed);
    }
    addresses
}

/// Fetches and parses the list of seeds at `url`.
async fn read(url: &str) -> io::Result<Vec<String>> {
    let owned_url = url.to_owned();
    let text = helpers::unblock(move || fetch(&owned_url, None)).await?;
    parse(&text.ok_or_else(|| io::Error::other("the list was not found"))?)
        .map_err(io::Error::other)
}

/// Parses a list of seeds into `host:port` addresses. Ignores comments and empty lines.
fn parse(text: &str) -> Result<Vec<String>, String> {
    let lines = text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim())
        .filter(|line| !line.is_empty());
    // Put brackets around a bare IPv6 address, so that a port can be appended.
    let lines =
        lines.map(|line| line.parse::<Ipv6Addr>().map_or(line.to_owned(), |ip| format!("[{ip}]")));
    lines
        .map(|line| {
            seed_address(&line)
                .ok_or_else(|| format!("`{:.80}` is not host:port", line.escape_debug()))
        })
        .collect()
}

/// Reads the text of a list from a `file` or `https` URL. Returns `None` if the server answers 404.
/// `authorities` is a file of CA certificates that replaces the machine's installed certificates.
fn fetch(url: &str, authorities: Option<&Path>) -> io::Result<Option<String>> {
    let mut text = String::new();

    // Read one byte more than allowed, to detect a list that is too long.
    let read_limit = SEED_LIST_BYTES_MAX as u64 + 1;
    if let Some(path) = url.strip_prefix("file://") {
        plain_file::open(Path::new(path))
            .and_then(|file| file.take(read_limit).read_to_string(&mut text))?;
    } else {
        let config = disco_http::config()
            .https_only(true)
            .max_redirects(disco_http::REDIRECTS_MAX)
            .timeout_global(Some(FETCH_TIMEOUT));
        let agent = disco_http::agent_with_authorities(config, authorities);
        let mut response = agent.get(url).call().map_err(io::Error::other)?;
        match response.status().as_u16() {
            200..300 => {}
            404 => return Ok(None),
            _ => return Err(io::Error::other(format!("it answers {}", response.status()))),
        }
        response.body_mut().as_reader().take(read_limit).read_to_string(&mut text)?;
    }

    if text.len() > SEED_LIST_BYTES_MAX {
        return Err(io::Error::other(format!("it is longer than {SEED_LIST_BYTES_MAX} bytes")));
    }
    Ok(Some(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertifiedKey, generate_simple_self_signed};
    use rustls::{
        ServerConfig, ServerConnection, StreamOwned,
        pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer},
    };
    use std::{io::Write, net::TcpListener, sync::Arc, thread};

    /// Starts a web server on loopback that answers each caller with the next of `pages`. Returns
    /// its URL, its certificate in PEM, and its thread.
    fn https(pages: Vec<String>) -> (String, String, thread::JoinHandle<()>) {
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a valid name");
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(signing_key.serialize_der()));
        #[expect(deprecated, reason = "the programs use ring too")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports these versions");
        let config = Arc::new(
            config
                .with_no_client_auth()
                .with_single_cert(vec![cert.der().clone()], key)
                .expect("the key belongs to the certificate"),
        );
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let url = format!("https://{}/seeds", listener.local_addr().expect("the socket is bound"));
        let server = thread::spawn(move || {
            let mut pages = pages.into_iter();
            while pages.len() > 0 {
                let (tcp, _) = listener.accept().expect("a client connects");
                let mut tls = StreamOwned::new(
                    ServerConnection::new(config.clone()).expect("the settings are complete"),
                    tcp,
                );
                let mut request = [0; 1024];
                // A client that does not trust our certificate makes this read fail.
                if tls.read(&mut request).is_ok() {
                    let page = pages.next().expect("one is left");
                    let head = format!(
                        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
                        page.len()
                    );
                    let _ = tls.write_all((head + &page).as_bytes());
                    tls.conn.send_close_notify();
                    let _ = tls.flush();
                }
            }
        });
        (url, disco_pki::pem::certificate_to_pem(cert.der()), server)
    }

    #[test]
    fn a_list_over_https_is_read_completely_or_refused_and_needs_a_trusted_server() {
        let (url, certificate, server) = https(vec![
            "# two\n10.0.0.1\n10.0.0.2:99\n".into(),
            "x".repeat(SEED_LIST_BYTES_MAX + 1),
        ]);
        let installed = tempfile::NamedTempFile::new().expect("the disk works");
        let trusting = Some(installed.path());
        fetch(&url, trusting).expect_err("the server's certificate is not installed yet");
        std::fs::write(&installed, certificate).expect("the disk works");
        assert_eq!(
            fetch(&url, trusting).expect("the server answers").as_deref(),
            Some("# two\n10.0.0.1\n10.0.0.2:99\n")
        );
        let too_long = fetch(&url, trusting).expect_err("a long answer is refused").to_string();
        assert!(too_long.contains("longer than"), "{too_long}");
        server.join().expect("the server has answered all requests");
        fetch(&url.replace("https", "http"), trusting).expect_err("a URL without TLS is refused");
    }

    #[test]
    fn a_list_is_read_line_by_line_and_an_unreadable_list_is_skipped() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let list = folder.path().join("seeds");
        std::fs::write(&list, "# ours\n10.0.0.1\nnode.example:99 # the second\n\n10.0.0.1:5080\n")
            .expect("the disk works");
        let url = format!("file://{}", list.display());
        let seeds = ["10.0.0.9:5080".to_owned(), url, "file:///does/not/exist".into()];
        assert_eq!(
            smol::block_on(addresses(&seeds)),
            ["10.0.0.9:5080", "10.0.0.1:5080", "node.example:99"]
        );
        std::fs::write(&list, "not an address\n").expect("the disk works");
        assert_eq!(
            smol::block_on(addresses(&seeds)),
            ["10.0.0.9:5080"],
            "a list with a mistake is skipped as a whole"
        );
        assert!(smol::block_on(any_answers(&seeds)) && !smol::block_on(any_answers(&seeds[1..])));
        std::fs::write(&list, "").expect("the disk works");
        assert!(
            smol::block_on(any_answers(&seeds[1..])),
            "an empty list says that there is no cluster"
        );
        assert!(smol::block_on(any_answers(&["localhost:5080".into()])));
    }
}
