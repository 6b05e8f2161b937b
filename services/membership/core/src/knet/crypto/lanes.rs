//! CBC encryption of several packets at a time: one block of each goes through the cipher together.
//!
//! Each packet is its own chain, `C[i] = E(P[i] xor C[i - 1])` with its IV as `C[0]` (NIST SP 800-38A, 6.2), so the result is that
//! of the `cbc` crate, as the tests verify.

use aes::{
    Block,
    cipher::{BlockCipherEncrypt, consts::U16},
};
use bytes::BytesMut;

use super::BLOCK;

/// Blocks that the `aes` crate encrypts at a time.
pub(super) const LANES: usize = 8;
/// Fewer packets are encrypted as fast one by one.
pub(super) const LANES_MIN: usize = 3;

/// Encrypts in place up to [`LANES`] packets, each of which is its IV and whole blocks.
pub(super) fn encrypt<C: BlockCipherEncrypt<BlockSize = U16>>(cipher: &C, packets: &mut [BytesMut]) {
    let mut lanes: [&mut [[u8; BLOCK]]; LANES] = Default::default();
    for (lane, packet) in lanes.iter_mut().zip(packets) {
        *lane = packet.as_chunks_mut().0;
    }
    // Finished and unused lanes encrypt dummy blocks, which is cheaper than a call with fewer blocks.
    let mut chains = lanes.each_ref().map(|lane| Block::from(lane.first().copied().unwrap_or_default()));
    let longest = lanes.iter().map(|lane| lane.len()).max().unwrap_or(0);
    for at in 1..longest {
        for (chain, lane) in chains.iter_mut().zip(&lanes) {
            if let Some(clear) = lane.get(at) {
                *chain = std::array::from_fn::<u8, BLOCK, _>(|byte| chain[byte] ^ clear[byte]).into();
            }
        }
        cipher.encrypt_blocks(&mut chains);
        for (chain, lane) in chains.iter().zip(&mut lanes) {
            if let Some(block) = lane.get_mut(at) {
                *block = (*chain).into();
            }
        }
    }
}
