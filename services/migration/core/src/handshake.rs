//! The handshake of a tunnel connection.
//!
//! A cleartext preamble states whether TLS follows. The channel header comes next, inside TLS if used. Both are short lines:
//!
//! ```text
//! quorate-migration/1 tls
//! m-18c2a9 memory 2f6c...
//! ```

/// Maximum length of a handshake line.
pub const LINE_MAX: usize = 192;

/// The transport of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// Mutual TLS with the cluster's certificates.
    Tls,
    /// Cleartext. Allowed for memory only.
    Plain,
}

/// Identifies and authenticates a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChannelHeader {
    /// The migration ID.
    pub id: String,
    /// `memory`, `memory-lent`, `disks` or `volumes`.
    pub channel: String,
    /// The per-migration secret that the target issued to the source.
    pub secret: String,
}

/// A malformed handshake line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid migration handshake")]
pub struct HandshakeError;

/// The preamble line.
#[must_use]
pub fn preamble(transport: Transport) -> &'static str {
    match transport {
        Transport::Tls => "quorate-migration/1 tls\n",
        Transport::Plain => "quorate-migration/1 plain\n",
    }
}

/// Parses the preamble, without its newline.
///
/// # Errors
/// [`HandshakeError`] for an unknown protocol, version or transport.
pub fn parse_preamble(line: &[u8]) -> Result<Transport, HandshakeError> {
    match line {
        b"quorate-migration/1 tls" => Ok(Transport::Tls),
        b"quorate-migration/1 plain" => Ok(Transport::Plain),
        _ => Err(HandshakeError),
    }
}

impl ChannelHeader {
    /// The header line.
    #[must_use]
    pub fn line(&self) -> String {
        format!("{} {} {}\n", self.id, self.channel, self.secret)
    }

    /// Reads the second line, without its newline.
    ///
    /// # Errors
    /// [`HandshakeError`] if it does not consist of three words.
    pub fn parse(line: &[u8]) -> Result<Self, HandshakeError> {
        let text = std::str::from_utf8(line).map_err(|_| HandshakeError)?;
        let words: Vec<&str> = text.split(' ').collect();
        let [id, channel, secret] = words[..] else { return Err(HandshakeError) };
        if [id, channel, secret].iter().any(|word| word.is_empty()) {
            return Err(HandshakeError);
        }
        Ok(Self { id: id.to_owned(), channel: channel.to_owned(), secret: secret.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_first_line_says_whether_tls_follows() {
        for transport in [Transport::Tls, Transport::Plain] {
            let line = preamble(transport).trim_end();
            assert_eq!(parse_preamble(line.as_bytes()), Ok(transport));
        }
        assert_eq!(parse_preamble(b"quorate-migration/2 tls"), Err(HandshakeError));
    }

    proptest! {
        #[test]
        fn a_channel_header_round_trips(id in "[a-z0-9-]{1,20}", channel in "[a-z]{1,8}", secret in "[0-9a-f]{1,64}") {
            let header = ChannelHeader { id, channel, secret };
            prop_assert!(header.line().len() <= LINE_MAX);
            prop_assert_eq!(ChannelHeader::parse(header.line().trim_end().as_bytes()), Ok(header));
        }

        #[test]
        fn no_bytes_make_the_parsers_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse_preamble(&bytes);
            let _ = ChannelHeader::parse(&bytes);
        }
    }
}
