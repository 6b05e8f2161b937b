//! A replica's epoch, its highest promise, and their electorates: what rules 4, 8 and 9 require it to remember.

use std::{collections::BTreeSet, iter};

use quorate_types::NodeId;

use crate::{
    electorate::{Electorate, Electorates},
    epoch::Epoch,
};

/// A promise only rises, so no epoch is promised twice; and a replica enters only the epoch that it promised last.
#[derive(Debug, Default)]
pub(super) struct Promises {
    epoch: Epoch,
    promised: Epoch,
    electorates: Electorates,
}

impl Promises {
    /// The promises that a store has recorded.
    pub(super) fn stored(epoch: Epoch, promised: Epoch, electorates: Electorates) -> Self {
        Self { epoch, promised, electorates }
    }

    /// The epoch to which the replica's tree belongs.
    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(super) fn promised(&self) -> Epoch {
        self.promised
    }

    pub(super) fn electorates(&self) -> &Electorates {
        &self.electorates
    }

    /// Whether the replica has never been in an epoch, or has lost the record of it.
    pub(super) fn is_blank(&self) -> bool {
        (self.epoch, self.promised) == (Epoch::LOCAL, Epoch::LOCAL)
    }

    /// Notes that the tree now belongs to this epoch, because the replica has adopted a state or has written on its own.
    pub(super) fn set_epoch(&mut self, epoch: Epoch) {
        self.epoch = epoch;
    }

    /// Promises an epoch. The replica must have the state with which it begins.
    pub(super) fn promise(&mut self, epoch: Epoch) {
        assert!(epoch > self.promised, "epoch {epoch} is not above the promise of {}", self.promised);
        self.promised = epoch;
    }

    /// Records the electorate of an epoch that may begin, and those that other participants know from epoch `since` on.
    pub(super) fn expect<'a>(
        &mut self,
        epoch: Epoch,
        electorate: Electorate,
        since: Epoch,
        known: impl Iterator<Item = &'a Electorates>,
    ) {
        self.electorates.promise(known, since, (epoch, electorate));
    }

    /// Enters the promised epoch, whose electorate replaces all earlier ones.
    pub(super) fn enter(&mut self, epoch: Epoch, electorate: Option<Electorate>) {
        assert_eq!(epoch, self.promised, "a replica enters only the epoch that it promised last");
        self.epoch = epoch;
        self.electorates = Electorates(electorate.into_iter().map(|it| (epoch, it)).collect());
    }

    /// The members of the replica's epoch and of all later ones that it promised; `None` if some were not recorded.
    pub(super) fn voters(&self) -> Option<BTreeSet<NodeId>> {
        Electorates::voters_since(self.epoch, iter::once((self.promised, &self.electorates)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn promised(seq: u64) -> (Promises, Epoch) {
        let (mut promises, epoch) = (Promises::default(), Epoch { seq, rep: 1, round: 0 });
        promises.promise(epoch);
        (promises, epoch)
    }

    #[test]
    #[should_panic(expected = "is not above the promise")]
    fn an_epoch_cannot_be_promised_twice() {
        let (mut promises, epoch) = promised(4);
        promises.promise(epoch);
    }

    #[test]
    #[should_panic(expected = "promised last")]
    fn an_epoch_below_the_promise_cannot_be_entered() {
        promised(8).0.enter(promised(4).1, None);
    }
}
