//! Parses and writes the head (the start line and the headers) of HTTP/1.1 requests and responses.

use super::{fields::HeaderFields, framing::Framing};
use crate::ingress::wire::buffer::Buffer;
use disco_model::base::limits::{HEAD_BYTES_MAX, HEAD_LINES_MAX};
use http::{Method, StatusCode, Version};
use httparse::{ParserConfig, Status};
use std::mem::MaybeUninit;

#[derive(Clone)]
pub(crate) struct RequestHead {
    pub method: Method,
    /// The path with its query.
    pub target: String,
    pub version: Version,
    pub fields: HeaderFields,
    pub length: BodyLength,
}

pub(crate) struct ResponseHead {
    pub status: StatusCode,
    /// The reason phrase after the status code, or `None` for the standard phrase.
    pub reason: Option<Box<str>>,
    pub fields: HeaderFields,
    pub length: BodyLength,
}

/// What a head says about its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyLength {
    /// The head declares no length.
    Undeclared,
    Bytes(u64),
    /// In chunks, or in the frames of HTTP/2.
    Streamed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeadError {
    TooLarge,
    Malformed,
    /// The headers leave doubt about where the body ends. If the next server decided differently, a
    /// request could be smuggled past this proxy (RFC 9112, 6.1 and 11.2).
    AmbiguousEnd,
}

/// Remembers how much of a head has been scanned, so that a head that arrives byte by byte is not
/// parsed again for each byte.
#[derive(Default)]
pub(crate) struct HeadScanner(usize);

impl HeadScanner {
    /// Returns whether parsing is worth trying: the input is new, too large, or has gained an empty
    /// line.
    fn may_be_whole(&mut self, input: &[u8]) -> bool {
        let seen = std::mem::replace(&mut self.0, input.len());
        let has_end = || {
            input[seen.saturating_sub(2)..]
                .windows(3)
                .any(|end| matches!(end, [_, b'\n', b'\n'] | b"\n\r\n"))
        };
        input.len() > seen && (seen == 0 || input.len() > HEAD_BYTES_MAX || has_end())
    }

    /// Takes a request's head from the input, if all of it is there.
    ///
    /// # Errors
    /// The head is malformed, too large or ambiguous.
    pub(crate) fn take_request(
        &mut self,
        input: &mut Buffer,
    ) -> Result<Option<RequestHead>, HeadError> {
        if self.may_be_whole(input) { RequestHead::take(input) } else { Ok(None) }
    }

    /// Takes the head of the final response from the input, skipping interim (1xx) responses other
    /// than 101. Also returns whether the upstream server keeps the connection open. Returns `None`
    /// if more input is needed.
    ///
    /// # Errors
    /// The head is malformed, too large or ambiguous.
    pub(crate) fn take_response(
        &mut self,
        input: &mut Buffer,
    ) -> Result<Option<(ResponseHead, bool)>, HeadError> {
        // Parse only when the input may contain a complete head, to avoid parsing it after each
        // read.
        while self.may_be_whole(input) {
            match ResponseHead::take(input)? {
                Some((answer, _))
                    if answer.status.is_informational()
                        && answer.status != StatusCode::SWITCHING_PROTOCOLS =>
                {
                    // The interim response was removed from the input, so search the rest from its
                    // start.
                    let Self(scanned_bytes) = self;
                    *scanned_bytes = 0;
                }
                other => return Ok(other),
            }
        }
        Ok(None)
    }
}

impl RequestHead {
    /// Parses a request head and removes it from `input`. Returns `None` if the head is incomplete.
    #[inline(never)]
    fn take(input: &mut Buffer) -> Result<Option<RequestHead>, HeadError> {
        let mut lines = [const { MaybeUninit::uninit() }; HEAD_LINES_MAX];
        let mut parsed = httparse::Request::new(&mut []);
        let Some(used) = head_size(parsed.parse_with_uninit_headers(input, &mut lines), input)?
        else {
            return Ok(None);
        };
        let method = Method::from_bytes(parsed.method.unwrap_or_default().as_bytes())
            .map_err(|_| HeadError::Malformed)?;
        let version = if parsed.version == Some(1) { Version::HTTP_11 } else { Version::HTTP_10 };
        let fields = HeaderFields::from(&*parsed.headers);

        // Accept either `Content-Length` or plain chunked encoding, never both.
        let length =
            match (declared_length(&fields)?, fields.list_items("transfer-encoding").count()) {
                (length, 0) => length,
                (BodyLength::Undeclared, 1)
                    if version == Version::HTTP_11
                        && fields.list_contains("transfer-encoding", "chunked") =>
                {
                    BodyLength::Streamed
                }
                _ => return Err(HeadError::AmbiguousEnd),
            };

        let target = parsed.path.and_then(|target| target.split('#').next()).unwrap_or_default();
        let mut request =
            RequestHead { method, target: target.to_owned(), version, fields, length };

        // The form for proxies, `GET http://host/path` (RFC 9112, 3.2.2).
        if !target.starts_with('/')
            && let Some((_, rest)) = target.split_once("://")
        {
            let (host, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
            request.target = format!("/{}", path.strip_prefix('/').unwrap_or(path));
            request.set_authority(host);
        }

        input.skip(used);
        Ok(Some(request))
    }

    /// Sets the host from outside the headers: from an absolute URL or HTTP/2's `:authority`. If a
    /// different `Host` header exists, the request then has two, and is refused later.
    pub(super) fn set_authority(&mut self, host: &str) {
        let is_same = |header: &[u8]| {
            [host, host.strip_suffix(":80").unwrap_or(host)]
                .iter()
                .any(|it| header.eq_ignore_ascii_case(it.as_bytes()))
        };
        if !self.fields.get("host").is_some_and(is_same) {
            self.fields.add("host", host);
        }
    }

    pub(crate) fn path(&self) -> &str {
        &self.target
            [..self.target.bytes().position(|byte| byte == b'?').unwrap_or(self.target.len())]
    }

    pub(crate) fn has_body(&self) -> bool {
        !matches!(self.length, BodyLength::Undeclared | BodyLength::Bytes(0))
    }

    pub(crate) fn keeps_connection(&self) -> bool {
        keeps_connection(self.version == Version::HTTP_11, &self.fields)
    }

    pub(crate) fn write(&self, to: &mut Buffer) {
        to.push(self.method.as_str().as_bytes())
            .push(b" ")
            .push(self.target.as_bytes())
            .push(b" HTTP/1.1\r\n");
        write_lines(&self.fields, self.length, to);
    }
}

impl ResponseHead {
    pub(crate) fn new(status: StatusCode) -> ResponseHead {
        ResponseHead {
            status,
            reason: None,
            fields: HeaderFields::default(),
            length: BodyLength::Undeclared,
        }
    }

    /// Parses a response head and removes it from `input`. Also returns whether the task keeps the
    /// connection open. Returns `None` if the head is incomplete.
    #[inline(never)]
    fn take(input: &mut Buffer) -> Result<Option<(ResponseHead, bool)>, HeadError> {
        let mut lines = [const { MaybeUninit::uninit() }; HEAD_LINES_MAX];
        let mut parsed = httparse::Response::new(&mut []);
        // Be lenient. The head is rewritten, so no other program sees these sloppy forms.
        let status = ParserConfig::default()
            .allow_multiple_spaces_in_response_status_delimiters(true)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .ignore_invalid_headers_in_responses(true)
            .parse_response_with_uninit_headers(&mut parsed, input, &mut lines);
        let Some(used) = head_size(status, input)? else { return Ok(None) };

        let status = StatusCode::from_u16(parsed.code.unwrap_or_default())
            .map_err(|_| HeadError::Malformed)?;
        let reason = parsed
            .reason
            .filter(|reason| Some(*reason) != status.canonical_reason())
            .map(Box::from);

        let fields = HeaderFields::from(&*parsed.headers);
        let length = match fields.list_items("transfer-encoding").last() {
            None => declared_length(&fields)?,
            Some(coding) if coding.eq_ignore_ascii_case(b"chunked") => BodyLength::Streamed,
            Some(_) => BodyLength::Undeclared,
        };
        let stays = keeps_connection(parsed.version == Some(1), &fields);

        input.skip(used);
        Ok(Some((ResponseHead { status, reason, fields, length }, stays)))
    }

    /// Returns false for responses that never have a body, whatever their head says (RFC 9112,
    /// 6.3).
    pub(crate) fn may_have_body(&self, is_for_head: bool) -> bool {
        !is_for_head && !matches!(self.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
    }

    pub(super) fn write(&self, to: &mut Buffer) {
        let reason = self.reason.as_deref().or(self.status.canonical_reason()).unwrap_or_default();
        to.push(b"HTTP/1.1 ")
            .push(self.status.as_str().as_bytes())
            .push(b" ")
            .push(reason.as_bytes())
            .push(b"\r\n");
        write_lines(&self.fields, self.length, to);
    }
}

impl BodyLength {
    /// Returns the body parser's initial state. `if_unsaid` applies if the head declares no length.
    pub(crate) fn framing(self, if_unsaid: Framing) -> Framing {
        match self {
            BodyLength::Undeclared => if_unsaid,
            BodyLength::Bytes(bytes) => Framing::Length(bytes),
            BodyLength::Streamed => Framing::ChunkSize,
        }
    }
}

/// Parses `Content-Length`.
///
/// # Errors
/// The value is not a number, or there are several different values.
pub(super) fn declared_length(fields: &HeaderFields) -> Result<BodyLength, HeadError> {
    let mut declared = BodyLength::Undeclared;
    for digits in fields.list_items("content-length") {
        let length = BodyLength::Bytes(parse_decimal(digits).ok_or(HeadError::AmbiguousEnd)?);
        if declared != BodyLength::Undeclared && declared != length {
            return Err(HeadError::AmbiguousEnd);
        }
        declared = length;
    }
    Ok(declared)
}

/// Parses a number that consists only of ASCII digits. Unlike `str::parse`, this rejects a `+`.
fn parse_decimal(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() {
        return None;
    }
    let mut number = 0_u64;
    for digit in digits {
        let value = char::from(*digit).to_digit(10)?;
        number = number.checked_mul(10)?.checked_add(value.into())?;
    }
    Some(number)
}

/// Turns httparse's result into the size of the head, or `None` if the head is incomplete. Enforces
/// the size limit.
fn head_size(parsed: httparse::Result<usize>, input: &[u8]) -> Result<Option<usize>, HeadError> {
    match parsed {
        Ok(Status::Complete(used)) if used <= HEAD_BYTES_MAX => Ok(Some(used)),
        Ok(Status::Partial) if input.len() <= HEAD_BYTES_MAX => Ok(None),
        Ok(_) | Err(httparse::Error::TooManyHeaders) => Err(HeadError::TooLarge),
        Err(_) => Err(HeadError::Malformed),
    }
}

fn keeps_connection(is_http11: bool, fields: &HeaderFields) -> bool {
    !fields.list_contains("connection", "close")
        && (is_http11 || fields.list_contains("connection", "keep-alive"))
}

/// Writes the header lines, the header for the body's length, and the final empty line.
fn write_lines(fields: &HeaderFields, length: BodyLength, to: &mut Buffer) {
    fields.write(to);
    match length {
        BodyLength::Undeclared => to.push(b"\r\n"),
        BodyLength::Bytes(bytes) => to
            .push(b"content-length: ")
            .push(itoa::Buffer::new().format(bytes).as_bytes())
            .push(b"\r\n\r\n"),
        BodyLength::Streamed => to.push(b"transfer-encoding: chunked\r\n\r\n"),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_the_same_however_it_arrives() {
        let text =
            b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.0 200 Fine\nA: 1\nContent-Length: 2, 2\n\n";
        for step in 1..=text.len() {
            let mut arrival = HeadScanner::default();
            let mut input = Buffer::default();
            let found = text
                .chunks(step)
                .find_map(|part| arrival.take_response(input.push(part)).expect("it is sound"));
            let (mut answer, stays) = found.expect("it is whole");
            answer.fields.remove_hop_by_hop();
            answer.write(&mut input);
            assert_eq!(
                (&*input, stays),
                (&b"HTTP/1.1 200 Fine\r\na: 1\r\ncontent-length: 2\r\n\r\n"[..], false),
                "{step}"
            );
        }
    }
}
