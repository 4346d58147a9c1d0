//! Tells a node's connection from a web visitor's by its first bytes, so that both can share port
//! 443. Nothing is decrypted: a TLS client names its server in the clear.

use crate::{
    callback::{CALLBACK_GREETING, CallbackId},
    handshake::{LINK_GREETING, TLS_HANDSHAKE},
    tls::SERVER_NAME,
};
use rustls::server::Acceptor;

/// Who has opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opener {
    /// A node, for requests, for a link or as a callback.
    Node,
    Visitor,
}

impl Opener {
    /// Recognizes the opener by the first bytes of a connection. Returns `None` if that needs more
    /// bytes.
    pub fn of(bytes: &[u8]) -> Option<Opener> {
        let is_node = match bytes {
            [] | [LINK_GREETING] => return None,
            [TLS_HANDSHAKE, ..] => names_a_node(bytes)?,
            [LINK_GREETING, TLS_HANDSHAKE, ..] => names_a_node(&bytes[1..])?,
            // A callback's id is random, whereas the HTTP methods `CONNECT` and `COPY` begin a text.
            [CALLBACK_GREETING, rest @ ..] => {
                let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
                !rest.get(..size_of::<CallbackId>())?.iter().all(is_text)
            }
            _ => false,
        };
        Some(if is_node { Opener::Node } else { Opener::Visitor })
    }
}

/// Whether the first TLS record in `bytes` is a ClientHello for `SERVER_NAME`. Returns `None` if the
/// record is incomplete. A node sends its whole ClientHello in one record.
fn names_a_node(bytes: &[u8]) -> Option<bool> {
    // RFC 8446, 5.1: the header has the content type, a version and the length.
    let header @ [_, _, _, high, low] = *bytes.first_chunk::<5>()?;
    let mut record = bytes.get(..header.len() + usize::from(u16::from_be_bytes([high, low])))?;

    let mut acceptor = Acceptor::default();
    while !record.is_empty() && acceptor.read_tls(&mut record).is_ok_and(|count| count > 0) {}
    let Ok(Some(accepted)) = acceptor.accept() else { return Some(false) };
    Some(accepted.client_hello().server_name() == Some(SERVER_NAME))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MIRROR_GREETING, crypto_provider};
    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use std::sync::Arc;

    fn hello(name: &'static str) -> Vec<u8> {
        let config = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .expect("ring has these versions")
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let name = name.try_into().expect("a valid name");
        let mut client = ClientConnection::new(Arc::new(config), name).expect("valid settings");
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).expect("a vector takes all bytes");
        bytes
    }

    #[test]
    fn a_node_is_recognized_once_its_whole_greeting_has_arrived() {
        let link = [vec![LINK_GREETING], hello(SERVER_NAME)].concat();
        let callback = [vec![CALLBACK_GREETING], vec![200; 16]].concat();
        for bytes in [hello(SERVER_NAME), link, callback] {
            assert_eq!(Opener::of(&bytes), Some(Opener::Node));
            assert!((0..bytes.len()).all(|length| Opener::of(&bytes[..length]).is_none()));
        }
    }

    #[test]
    fn everybody_else_is_a_visitor() {
        for bytes in [
            hello("example.org"),
            hello("node.disco.example.org"),
            hello("192.0.2.1"),
            [vec![MIRROR_GREETING], hello(SERVER_NAME)].concat(),
            b"CONNECT example.org:443 HTTP/1.1\r\n".to_vec(),
            b"LOCK / HTTP/1.1\r\n".to_vec(),
            b"GET /".to_vec(),
            vec![TLS_HANDSHAKE, 3, 1, 0, 1, 99],
        ] {
            assert_eq!(Opener::of(&bytes), Some(Opener::Visitor), "{bytes:?}");
        }
    }
}
