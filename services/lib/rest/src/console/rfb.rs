//! The security handshake of RFB (RFC 6143, section 7.1). Clients expect VNC authentication, and QEMU's socket has none, so
//! each side gets its own handshake. Everything from ClientInit on passes through unchanged.

use bytes::Bytes;
use des::{
    Des,
    cipher::{BlockCipherEncrypt as _, KeyInit as _},
};
use tonic::Status;

use super::{
    Guest,
    client::{Client, End},
};

const VERSION: &[u8] = b"RFB 003.008\n";
const NO_AUTHENTICATION: u8 = 1;
const VNC_AUTHENTICATION: u8 = 2;
/// SecurityResult.
pub(super) const SUCCESS: &[u8] = &[0, 0, 0, 0];
const FAILURE: &[u8] = &[0, 0, 0, 1];
const WRONG_PASSWORD: &str = "wrong VNC password; use the one that came with the ticket";

/// Runs the handshake with the client, up to the SecurityResult of a success.
pub(super) async fn authenticate(Client { input, output }: &mut Client, password: &str) -> Result<(), End> {
    output.send(Bytes::from_static(VERSION)).await?;
    let version = input.take(VERSION.len()).await?;
    match &version[..] {
        b"RFB 003.007\n" | VERSION => {
            output.send(Bytes::from_static(&[1, VNC_AUTHENTICATION])).await?;
            if input.take(1).await?[0] != VNC_AUTHENTICATION {
                return Err(End::Violation("expected the security type 2, VNC authentication"));
            }
        }
        // Any other minor version means 3.3, in which the server chooses.
        other if other.starts_with(b"RFB 003.") => {
            output.send(Bytes::from_static(&[0, 0, 0, VNC_AUTHENTICATION])).await?;
        }
        _ => return Err(End::Violation("expected an RFB version")),
    }
    let challenge: [u8; 16] = rand::random();
    output.send(Bytes::copy_from_slice(&challenge)).await?;
    if input.take(challenge.len()).await?[..] == response(challenge, password) {
        return Ok(());
    }
    let mut result = FAILURE.to_vec();
    if version == VERSION {
        result.extend((WRONG_PASSWORD.len() as u32).to_be_bytes().into_iter().chain(WRONG_PASSWORD.bytes()));
    }
    output.send(result.into()).await?;
    Err(End::Violation(WRONG_PASSWORD))
}

/// The challenge, encrypted with the first eight bytes of the password. The bits of each byte are reversed.
fn response(mut challenge: [u8; 16], password: &str) -> [u8; 16] {
    let mut key = [0; 8];
    key.iter_mut().zip(password.bytes()).for_each(|(key, byte)| *key = byte.reverse_bits());
    let cipher = Des::new(&key.into());
    challenge.as_chunks_mut::<8>().0.iter_mut().for_each(|block| cipher.encrypt_block(block.into()));
    challenge
}

/// Runs the handshake with QEMU, which waits for the reply to each of its messages.
pub(super) async fn connect(guest: &mut Guest) -> Result<(), End> {
    expect(guest, VERSION).await?;
    guest.send(Bytes::from_static(VERSION)).await;
    expect(guest, &[1, NO_AUTHENTICATION]).await?;
    guest.send(Bytes::from_static(&[NO_AUTHENTICATION])).await;
    expect(guest, SUCCESS).await
}

async fn expect(guest: &mut Guest, mut expected: &[u8]) -> Result<(), End> {
    while !expected.is_empty() {
        let data = guest.output.message().await?.ok_or(End::Closed)?.data;
        let unexpected = || Status::failed_precondition("the display requires an unsupported RFB handshake");
        expected = expected.strip_prefix(&data[..]).ok_or_else(unexpected)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_response_is_des_with_reversed_key_bits() {
        // openssl enc -des-ecb -nopad -K 0e86ceceeef64e26
        let expected = 0x5645_abeb_5f1e_6475_e8fe_b11b_eb66_ea19_u128.to_be_bytes();
        assert_eq!(response(*b"0123456789abcdef", "password"), expected);
        assert_eq!(response(*b"0123456789abcdef", "password:the rest of a ticket"), expected);
    }
}
