//! Announcements, and what a ring makes of them.

use proptest::prelude::*;

use super::*;
use crate::srp::TotemSettings;

const RING: RingId = RingId { rep: 1, seq: 9 };

fn node(id: u32) -> NodeId {
    NodeId::new(id).unwrap()
}

fn params(fast_detection: bool) -> Params {
    Params { fast_detection, ..Params::default() }
}

fn announced(level: u32, fast: bool) -> Bytes {
    Announcement { ring: RING, offer: Offer::new(level, &params(fast)) }.to_wire()
}

/// Nodes 1 and 2 in a synchronisation.
fn started() -> Features {
    let mut features = Features::new(Some(LEVEL), &params(true));
    features.start_sync(RING, &[node(1), node(2)]);
    features
}

#[test]
fn an_announcement_round_trips_and_trailing_bytes_are_skipped() {
    let sent = Announcement { ring: RING, offer: Offer { level: 7, level_min: 2, features: 5, buffer: 9 } };
    assert_eq!(sent.to_wire().len(), SIZE);
    let longer: Vec<u8> = sent.to_wire().iter().copied().chain([1, 2, 3]).collect();
    assert_eq!(Announcement::from_wire(&longer), Ok(sent));
}

#[test]
fn the_bytes_of_an_announcement_are_fixed() {
    let sent =
        Announcement { ring: RING, offer: Offer::new(1, &Params { socket_buffer: 7, ..params(true) }) };
    let mut expected = [0; SIZE];
    expected[2] = 40; // service 40, function 0
    expected[8] = 64; // size
    expected[16..20].copy_from_slice(b"QLVL");
    expected[20] = 1; // layout
    expected[24] = 1; // ring: representative
    expected[28] = 9; // ring: sequence
    expected[40] = 1; // level
    expected[48] = 0b111_1111; // features
    expected[56] = 7; // buffer
    assert_eq!(sent.to_wire(), expected[..]);
}

#[test]
fn the_ring_has_the_lowest_level_and_the_features_of_all() {
    let mut features = started();
    features.accept(node(1), 0, &announced(1, true)).unwrap();
    features.accept(node(2), 0, &announced(3, true)).unwrap();
    assert_eq!(features.agreed(), Agreed::default(), "not before the barrier");
    let agreed = features.activate();
    assert_eq!((agreed.level, agreed.has_fast_detection()), (1, true));
    assert_eq!(features.levels(), BTreeMap::from([(node(1), 1), (node(2), 3)]));
}

#[test]
fn one_member_that_announces_nothing_makes_it_level_0() {
    let mut features = started();
    features.accept(node(1), 0, &announced(1, true)).unwrap();
    assert_eq!(features.activate(), Agreed::default());
}

#[test]
fn one_member_that_switches_it_off_switches_it_off_for_all_and_on_again() {
    let mut features = started();
    features.accept(node(1), 0, &announced(1, true)).unwrap();
    features.accept(node(2), 0, &announced(1, true)).unwrap();
    assert!(features.activate().has_fast_detection());
    // when node 2 reads another configuration
    let off = features.accept(node(2), 0, &announced(1, false)).unwrap();
    assert_eq!(off.map(Agreed::has_fast_detection), Some(false));
    assert_eq!(features.accept(node(2), 0, &announced(1, false)), Ok(None));
    let on = features.accept(node(2), 0, &announced(1, true)).unwrap();
    assert_eq!(on.map(Agreed::has_fast_detection), Some(true));
}

#[test]
fn an_offer_is_announced_again_only_when_it_changes() {
    let mut features = started();
    assert_eq!(features.set_params(&params(true)), None);
    assert_eq!(features.set_params(&params(false)), Some(announced(LEVEL, false)));
    assert_eq!(Features::new(None, &params(true)).set_params(&params(false)), None);
}

#[test]
fn malformed_foreign_ring_and_non_member_announcements_are_ignored() {
    let mut features = started();
    let other =
        Announcement { ring: RingId { rep: 1, seq: 5 }, offer: Offer::new(9, &params(true)) }.to_wire();
    let mut no_magic = announced(1, true).to_vec();
    no_magic[16] ^= 1;
    let contradiction =
        Announcement { ring: RING, offer: Offer { level: 1, level_min: 2, features: 0, buffer: 0 } };
    for (from, function, bytes) in [
        (2, 1, &announced(1, true)[..]),
        (2, 0, &no_magic),
        (2, 0, &contradiction.to_wire()),
        (2, 0, &announced(1, true)[..55]),
    ] {
        assert!(features.accept(node(from), function, bytes).is_err(), "{from} {function} {bytes:?}");
    }
    assert_eq!(features.accept(node(2), 0, &other), Ok(None));
    assert_eq!(features.accept(node(3), 0, &announced(1, true)), Ok(None));
    assert_eq!(features.out_of_place(), 2);
    features.accept(node(1), 0, &announced(1, true)).unwrap();
    assert_eq!(features.activate(), Agreed::default());
}

#[test]
fn a_new_ring_begins_with_nothing() {
    let mut features = started();
    features.accept(node(1), 0, &announced(1, true)).unwrap();
    features.accept(node(2), 0, &announced(1, true)).unwrap();
    features.activate();
    features.start_sync(RingId { rep: 1, seq: 13 }, &[node(1)]);
    assert_eq!((features.agreed(), features.levels().len()), (Agreed::default(), 0));
}

/// The features that a node with the defaults and a 9000-byte buffer negotiates with this announcement.
fn agreed_with(announcement: &[u8]) -> Agreed {
    let mut features = started();
    let own = features.set_params(&Params { socket_buffer: 9000, ..params(true) }).unwrap();
    features.accept(node(1), 0, &own).unwrap();
    features.accept(node(2), 0, announcement).unwrap();
    features.activate()
}

#[test]
fn windows_adapt_within_the_smallest_buffer_unless_a_member_has_configured_one() {
    for (window_size, max_messages, window_bytes) in
        [(None, None, Some(5000)), (Some(50), None, None), (None, Some(17), None)]
    {
        let settings = TotemSettings { window_size, max_messages, ..TotemSettings::default() };
        let params = Params { socket_buffer: 5000, ..Params::derive(&settings, 2).unwrap() };
        let agreed = agreed_with(&Announcement { ring: RING, offer: Offer::new(1, &params) }.to_wire());
        assert_eq!(
            agreed.extensions(),
            Extensions {
                lingering: true,
                accelerated_token: true,
                window_bytes,
                deferred_entry: true,
                early_hold: true
            }
        );
    }
}

#[test]
fn a_member_that_knows_only_of_fast_detection_gets_only_that() {
    let offer = Offer { level: 1, level_min: 0, features: 1, buffer: 0 };
    let agreed = agreed_with(&Announcement { ring: RING, offer }.to_wire()[..56]);
    assert_eq!((agreed.has_fast_detection(), agreed.extensions()), (true, Extensions::default()));
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        let _ = Announcement::from_wire(&bytes);
        let mut shaped = announced(1, true).to_vec();
        let cut = bytes.len().min(SIZE - 24);
        shaped[24..24 + cut].copy_from_slice(&bytes[..cut]);
        let _ = started().accept(node(2), 0, &shaped);
    }
}
