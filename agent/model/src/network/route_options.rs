//! What a node does with the requests of a route, besides passing them on.

use crate::base::{address_range::AddressRange, secret_text, units, units::option};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RouteOptions {
    /// The task gets the path without the prefix of the public name, and that prefix in
    /// `X-Forwarded-Prefix`.
    #[n(0)]
    pub strip: bool,
    #[n(1)]
    pub protocol: TaskProtocol,
    /// The name of a cookie that keeps a visitor at one task. Without the cookie, the visitor's
    /// address chooses the task.
    #[n(2)]
    pub sticky: Option<String>,
    /// Text is compressed with gzip, unless the task has compressed it.
    #[n(3)]
    pub compress: bool,
    /// Headers to set, with names in lower case. Each header replaces the headers of its name; an
    /// empty value only removes them.
    #[n(4)]
    pub request_headers: Vec<(String, String)>,
    #[n(5)]
    pub response_headers: Vec<(String, String)>,
    /// Only these visitors get in. Empty: all.
    #[n(6)]
    pub allow: Vec<AddressRange>,
    /// These visitors never get in.
    #[n(7)]
    pub deny: Vec<AddressRange>,
    #[n(8)]
    pub auth: Option<ForwardAuth>,
    /// The HTML that visitors get while no task answers.
    #[n(9)]
    pub down_page: Option<String>,
    /// A request with a larger body gets status 413 (feature level 9).
    #[n(10)]
    pub upload_bytes_max: Option<u64>,
    /// `Some(true)` if the route's requests do not count towards the problem `requests_fail`
    /// (feature level 13).
    #[n(11)]
    pub ignores_errors: Option<bool>,
    /// `Some(true)`: the route gets every path that begins with its own, so `/admin` also gets
    /// `/admin.php` (feature level 14).
    #[n(12)]
    pub is_prefix: Option<bool>,
}

impl RouteOptions {
    /// Returns the values of headers, and the path of `auth`, that are templates with secrets
    /// ([`secret_text`], feature level 14).
    pub(crate) fn templates(&self) -> impl Iterator<Item = &String> {
        let headers = self.request_headers.iter().chain(&self.response_headers);
        let texts = headers.map(|(_, value)| value).chain(self.auth.iter().map(|auth| &auth.path));
        texts.filter(|text| secret_text::is_text(text))
    }

    /// Replaces each of the `templates` with what `fill` returns for it. Control
    /// characters are dropped, so that a secret's last newline does not end the line of a request.
    pub fn fill_in_secrets(&mut self, fill: &dyn Fn(&str) -> String) {
        let headers = self.request_headers.iter_mut().chain(&mut self.response_headers);
        let path = self.auth.iter_mut().map(|auth| &mut auth.path);
        for text in headers.map(|(_, value)| value).chain(path) {
            if secret_text::is_text(text) {
                *text = fill(text);
                text.retain(|c| !c.is_control());
            }
        }
    }

    /// Returns each option's name in cluster.js and its value as text, so that `disco plan` can
    /// show what changes. An option that is not set has an empty value.
    pub(crate) fn listed(&self) -> [(String, Vec<String>); 14] {
        let RouteOptions {
            strip,
            protocol,
            sticky,
            compress,
            request_headers,
            response_headers,
            allow,
            deny,
            auth,
            down_page,
            upload_bytes_max,
            ignores_errors,
            is_prefix,
        } = self;
        let format_header = |(name, value): &(String, String)| format!("{name}={value}");
        let protocol = match protocol {
            TaskProtocol::Http => None,
            TaskProtocol::H2c => Some("h2c".into()),
            TaskProtocol::Https => Some("https".into()),
        };
        let format_auth = |ForwardAuth { service, port, path, .. }: &ForwardAuth| match port {
            0 => format!("{service} {path}"),
            _ => format!("{service}:{port} {path}"),
        };
        [
            option("strip", strip.then(|| "true".into())),
            option("prefix", is_prefix.map(|is_on| is_on.to_string())),
            option("protocol", protocol),
            option("sticky", sticky.clone()),
            option("compress", compress.then(|| "true".into())),
            option("headers.request", request_headers.iter().map(format_header)),
            option("headers.response", response_headers.iter().map(format_header)),
            option("allow", allow.iter().map(AddressRange::to_string)),
            option("deny", deny.iter().map(AddressRange::to_string)),
            option("auth", auth.as_ref().map(format_auth)),
            option("auth.headers", auth.iter().flat_map(|auth| auth.headers.clone())),
            option("down", down_page.clone()),
            option("max_upload", upload_bytes_max.map(units::size)),
            option("ignore_errors", ignores_errors.map(|is_on| is_on.to_string())),
        ]
    }
}

/// What a task speaks at its public port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum TaskProtocol {
    #[default]
    #[n(0)]
    Http,
    /// HTTP/2 without TLS, as gRPC servers do.
    #[n(1)]
    H2c,
    /// HTTP/1.1 or HTTP/2 over TLS. The task's certificate is not checked.
    #[n(2)]
    Https,
}

/// Forward authentication: another service decides about each request. A status from 200 to 299
/// lets the request in, and any other answer goes to the visitor.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ForwardAuth {
    /// The service that decides. In a node's table, this is the full name.
    #[n(0)]
    pub service: String,
    /// In a declaration, 0 stands for the service's first port.
    #[n(1)]
    pub port: u16,
    /// The path to request, including its query.
    #[n(2)]
    pub path: String,
    /// The headers of the service's answer that the task gets, in lower case. A visitor cannot send
    /// these headers.
    #[n(3)]
    pub headers: Vec<String>,
}
