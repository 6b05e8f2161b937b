//! Adaptive windows: while the ring keeps up, a member sends extra packets on top of what flow control allows.
//!
//! The token's `fcc` does not count them. So members need no common window, none gets less than it would among corosync
//! nodes, and no state remains in the token when the feature is disabled.

use std::time::Duration;

use super::{Ring, message::OrfToken, order::seq_lt};

/// Maximum extra packets per visit. With more, the token's transit time is already a negligible part of a rotation.
pub const EXTRA_MAX: u32 = 96;
/// Longest rotation that extra packets may cause. It bounds the latency of another member's single message.
const ROTATION_MAX: Duration = Duration::from_millis(20);
/// Socket buffer space, in bytes, that even a short packet may occupy.
const FRAME: u32 = 1500;

/// This node's window extension.
#[derive(Debug)]
pub(super) struct Window {
    /// Extra packets of the next visit.
    extra: u32,
    /// Extra packets that the current visit has not used.
    pub(super) unused: u32,
    /// The last rotation was short, and nothing was missing.
    may_grow: bool,
    /// The token's seq on the last two visits, the older one first.
    seqs: [u32; 2],
}

impl Window {
    pub(super) fn new(initial_seq: u32) -> Self {
        Self { extra: 0, unused: 0, may_grow: false, seqs: [initial_seq; 2] }
    }
}

impl Ring {
    /// Maximum packets that this node sends on its next visit.
    #[must_use]
    pub fn visit_max(&self) -> u32 {
        self.params.max_messages + self.rotation.window.extra
    }

    /// Starts a visit. A loss or a long rotation halves the extra packets.
    pub(super) fn open_window(&mut self, token: &OrfToken) {
        let (rotation, longest) =
            (self.stats.token_rotation_last, (self.pace.token_retransmit / 4).min(ROTATION_MAX));
        let most = self.extra_max();
        let window = &mut self.rotation.window;
        // Others may serve a request before it gets here; all see an aru that lags more than acceleration explains.
        let is_missing = !token.rtr.is_empty() || seq_lt(token.aru, window.seqs[0]);
        window.seqs = [window.seqs[1], token.seq];
        window.may_grow = !is_missing && rotation <= longest / 2;
        window.extra = window.extra.min(most);
        if window.extra > 0 && (is_missing || rotation > longest) {
            window.extra /= 2;
            self.stats.window_shrunk += 1;
        }
        window.unused = window.extra;
    }

    /// Records that `extra` extra packets were sent. If more are queued, the window grows, by one plain visit for all
    /// members together.
    pub(super) fn use_window(&mut self, extra: u32) {
        self.rotation.window.unused -= extra;
        self.stats.mcast_extra += u64::from(extra);
        if self.backlog() > 0 && std::mem::take(&mut self.rotation.window.may_grow) {
            let step = self.params.max_messages.div_ceil(self.member_count());
            self.rotation.window.extra = (self.rotation.window.extra + step).min(self.extra_max());
        }
    }

    /// This node's share of what the smallest buffer holds beside `window_size` full packets.
    fn extra_max(&self) -> u32 {
        let Some(buffer) = self.rotation.extensions.window_bytes else { return 0 };
        let packets = buffer / self.params.net_mtu.max(FRAME);
        (packets.saturating_sub(self.params.window_size) / self.member_count()).min(EXTRA_MAX)
    }

    fn member_count(&self) -> u32 {
        u32::try_from(self.members.len()).unwrap_or(u32::MAX).max(1)
    }
}
