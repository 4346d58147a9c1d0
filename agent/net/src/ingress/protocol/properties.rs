//! Property tests of heads, chunks and the PROXY header. hyper stands for the programs before and
//! behind the ingress: if it found other requests in the same bytes, one could be smuggled.

use super::{
    framing::{BodyPiece, Framing},
    head::{BodyLength, HeadScanner, RequestHead},
    proxy_header::{self, ProxyHeader},
};
use crate::ingress::wire::buffer::Buffer;
use futures_lite::io::AssertAsync;
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http1::Builder, service::service_fn};
use proptest::{collection::vec, prelude::*};
use std::{cell::RefCell, io, net::IpAddr};
use testkit::property::{check, mutated};

const REQUESTS: [&str; 5] = [
    "GET /a?b#c HTTP/1.1\r\nHost: a\r\nX-A: 1\r\nx-a:\t2 \r\n\r\n",
    "\r\nGET http://a/b HTTP/1.1\nHost: a\n\n",
    "PUT / HTTP/1.1\r\nContent-Length: 19\r\nContent-Length: 19\r\n\r\nGET /x HTTP/1.1\r\n\r\n",
    "PUT / HTTP/1.0\r\nConnection: keep-alive\r\nContent-Length: 5\r\n\r\n0\r\n\r\n",
    "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
];
const CHUNKED: &str = "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";
const CHUNKS: [&str; 2] =
    ["A;x=\"1\"\r\n0\r\n\r\n56789\r\n01 \r\na\r\n0\r\n\r\n", "1\r\na\r\n0\r\nA: 1\r\nB: 2\r\n\r\n"];
const LAST: &str = "GET /last HTTP/1.1\r\n\r\n";

#[derive(Debug, PartialEq, Eq)]
struct Request {
    line: String,
    lines: Vec<String>,
    body: Vec<u8>,
}

impl Request {
    fn new<'a>(
        line: String,
        fields: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        body: &[u8],
    ) -> Request {
        // The ingress adds the host of an absolute target, and writes the framing anew.
        let fields = fields.filter(|(name, _)| {
            !matches!(*name, b"host" | b"content-length" | b"transfer-encoding")
        });
        let mut lines = Vec::from_iter(
            fields
                .map(|(name, value)| format!("{}: {}", name.escape_ascii(), value.escape_ascii())),
        );
        lines.sort();
        Request { line, lines, body: body.to_vec() }
    }

    fn of((head, body): &(RequestHead, Vec<u8>)) -> Request {
        Request::new(format!("{} {}", head.method, head.target), head.fields.iter(), body)
    }
}

/// Bytes that come in pieces.
struct Arrival<'a> {
    pieces: std::slice::Chunks<'a, u8>,
    input: Buffer,
}

impl Arrival<'_> {
    fn new(bytes: &[u8], step: usize) -> Arrival<'_> {
        Arrival { pieces: bytes.chunks(step), input: Buffer::default() }
    }

    /// `None`: the input is refused, or has ended.
    fn until<T, E>(
        &mut self,
        mut take: impl FnMut(&mut Buffer) -> Result<Option<T>, E>,
    ) -> Option<T> {
        loop {
            if let Some(found) = take(&mut self.input).ok()? {
                return Some(found);
            }
            self.input.push(self.pieces.next()?);
        }
    }

    fn request(&mut self) -> Option<(RequestHead, Vec<u8>)> {
        let mut scanner = HeadScanner::default();
        let head = self.until(|input| scanner.take_request(input))?;
        let mut framing = head.length.framing(Framing::Length(0));
        let mut body = Vec::new();
        while let BodyPiece::Data(data) = self.until(|input| framing.take(input))? {
            body.extend_from_slice(&data);
        }
        // No other target gets a route.
        head.target.starts_with('/').then_some((head, body))
    }
}

fn read_by_ingress(bytes: &[u8], step: usize) -> Vec<Request> {
    let mut arrival = Arrival::new(bytes, step);
    std::iter::from_fn(|| arrival.request().as_ref().map(Request::of)).collect()
}

/// A client that sends these bytes, and ignores the answers.
struct Client<'a>(&'a [u8]);

impl io::Read for Client<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.0.read(to)
    }
}

impl io::Write for Client<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Up to the first request that it refuses.
fn read_by_hyper(bytes: &[u8]) -> Vec<Request> {
    let requests = &RefCell::new(Vec::new());
    let service = service_fn(move |request: http::Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let line = format!("{} {}{query}", head.method, head.uri.path());
        let fields =
            head.headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
        requests.borrow_mut().push(Request::new(line, fields, &body));
        Ok::<_, hyper::Error>(http::Response::new(String::new()))
    });
    let client = proto::HyperIo::new(AssertAsync::new(Client(bytes)));
    let _ = futures_lite::future::block_on(
        Builder::new().half_close(true).serve_connection(client, service),
    );
    requests.take()
}

fn damaged(samples: &[&str]) -> BoxedStrategy<Vec<u8>> {
    mutated(samples.iter().map(|sample| sample.as_bytes().to_vec()).collect()).boxed()
}

/// A doubtful request, and a sound one after it.
fn connections() -> impl Strategy<Value = Vec<u8>> {
    let lengths = "PUT / HTTP/1\\.[01]\r\n(Content-Length: ?[+0]?[35](, ?[35])?\r?\n|\
                   Transfer-Encoding:[ \t]?(gzip,|,)?[cC]hunked(,gzip)?\r?\n){1,3}\r\n0\r\n\r\n";
    let first = prop_oneof![
        damaged(&REQUESTS),
        damaged(&CHUNKS).prop_map(|chunks| [CHUNKED.as_bytes(), &chunks].concat()),
        lengths.prop_map(String::into_bytes),
    ];
    first.prop_map(|first: Vec<u8>| [&first[..], LAST.as_bytes()].concat())
}

#[test]
fn both_read_all_samples() {
    let all = REQUESTS.concat() + &CHUNKS.map(|chunks| format!("{CHUNKED}{chunks}")).concat();
    let ours = read_by_ingress(all.as_bytes(), 1);
    assert_eq!(ours.len(), REQUESTS.len() + CHUNKS.len());
    assert_eq!(ours, read_by_hyper(all.as_bytes()));
}

#[test]
fn requests_end_where_hyper_ends_them_however_they_arrive() {
    check(500, (connections(), 1..20_usize), |(bytes, step)| {
        let ours = read_by_ingress(&bytes, usize::MAX);
        assert_eq!(read_by_ingress(&bytes, step), ours, "{}", bytes.escape_ascii());
        // Either may refuse a request that the other accepts.
        for (ours, theirs) in ours.into_iter().zip(read_by_hyper(&bytes)) {
            assert_eq!(ours, theirs, "{}", bytes.escape_ascii());
        }
    });
}

#[test]
fn a_task_reads_the_head_that_the_ingress_has_checked() {
    check(500, connections(), |bytes| {
        let Some((mut head, body)) = Arrival::new(&bytes, usize::MAX).request() else { return };
        // hyper allows fewer characters in a target.
        if head.target.parse::<http::Uri>().is_err() {
            return;
        }
        head.fields.remove_hop_by_hop();
        let mut sent = Buffer::default();
        head.write(&mut sent);
        if head.length == BodyLength::Streamed {
            for byte in &body {
                sent.push(b"1\r\n").push(&[*byte]).push(b"\r\n");
            }
            sent.push(b"0\r\n\r\n");
        } else {
            sent.push(&body);
        }
        assert_eq!(read_by_hyper(&sent), [Request::of(&(head, body))], "{}", bytes.escape_ascii());
    });
}

#[test]
fn a_sloppy_answer_is_passed_on_as_one_strict_head() {
    let samples = [
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.0  200 Fine\nA : 1\r\n 2\r\nContent-Length: 2, 2\n\nab",
        "HTTP/1.1 404\r\nno colon\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ];
    check(500, (damaged(&samples), 1..20_usize), |(bytes, step)| {
        let [whole, in_pieces] = [usize::MAX, step].map(|step| {
            let mut scanner = HeadScanner::default();
            let (mut head, _) =
                Arrival::new(&bytes, step).until(|input| scanner.take_response(input))?;
            head.fields.remove_hop_by_hop();
            let mut sent = Buffer::default();
            head.write(&mut sent);
            let lines =
                head.fields.iter().count() + usize::from(head.length != BodyLength::Undeclared);
            Some((sent.to_vec(), lines))
        });
        assert_eq!(whole, in_pieces, "{}", bytes.escape_ascii());
        let Some((sent, lines)) = whole else { return };
        let mut room = [httparse::EMPTY_HEADER; 64];
        let mut strict = httparse::Response::new(&mut room);
        assert_eq!(
            strict.parse(&sent),
            Ok(httparse::Status::Complete(sent.len())),
            "{}",
            bytes.escape_ascii()
        );
        assert_eq!(strict.headers.len(), lines);
    });
}

/// Both versions of the header.
fn proxy_headers(visitor: IpAddr, extension: &[u8]) -> Vec<Vec<u8>> {
    let (name, family, own, mut block) = match visitor {
        IpAddr::V4(address) => ("TCP4", 0x11, "0.0.0.0", address.octets().to_vec()),
        IpAddr::V6(address) => ("TCP6", 0x21, "::", address.octets().to_vec()),
    };
    // The destination and both ports are zero.
    block.resize(2 * block.len() + 4, 0);
    block.extend_from_slice(extension);
    let mut binary = b"\r\n\r\n\0\r\nQUIT\n\x21".to_vec();
    binary.push(family);
    binary.extend((block.len() as u16).to_be_bytes());
    binary.extend(block);
    vec![format!("PROXY {name} {visitor} {own} 0 0\r\n").into_bytes(), binary]
}

#[test]
fn a_proxy_header_names_its_visitor_and_leaves_what_follows() {
    check(100, (any::<IpAddr>(), vec(any::<u8>(), 0..300)), |(visitor, other)| {
        for header in proxy_headers(visitor, &other) {
            let read = proxy_header::read(&[&header[..], &other[..]].concat());
            assert_eq!(read, ProxyHeader::Complete(header.len(), Some(visitor)));
        }
    });
}

#[test]
fn later_bytes_change_no_verdict_on_a_proxy_header() {
    let samples = [IpAddr::from([7_u8; 4]), IpAddr::from([200_u8; 16])];
    check(500, mutated(samples.map(|visitor| proxy_headers(visitor, b"ab")).concat()), |bytes| {
        let last = proxy_header::read(&bytes);
        for length in 0..=bytes.len() {
            let read = proxy_header::read(&bytes[..length]);
            assert!(read == ProxyHeader::Partial || read == last);
            assert!(!matches!(read, ProxyHeader::Complete(used, _) if used > length));
        }
    });
}
