//! Stored data does not keep receive buffers alive.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::time::Duration;

use bytes::Bytes;
use config_store_core::{Expect, Input, Operation};

use crate::world::{Event, World, node};

fn put(content: Bytes) -> Operation {
    Operation::Put { path: "small".parse().unwrap(), expect: Expect::Any, content }
}

/// `bytes` followed by 200 KB of other traffic.
fn receive_buffer(bytes: &[u8]) -> Bytes {
    [bytes, &vec![0; 200_000]].concat().into()
}

#[test]
fn a_small_file_does_not_pin_the_buffer_of_its_message() {
    let mut world = World::new(1, 3);
    world.run_until("all in sync", 5, World::all_synced);
    world.put(node(1), "small", &[7; 100]);
    while world.send(node(1)) {}
    world.deliver(node(2), 100);
    let mut buffers = Vec::new();
    for event in &mut world.machines.get_mut(&node(2)).unwrap().inbox {
        if let Event::Message { payload, .. } = event {
            let buffer = receive_buffer(payload);
            *payload = buffer.slice(..payload.len());
            buffers.push(buffer);
        }
    }

    world.drain();

    assert_eq!(world.content(node(2), "small").unwrap()[..], [7; 100]);
    assert!(!buffers.is_empty() && buffers.iter().all(Bytes::is_unique));
}

#[test]
fn a_small_file_does_not_pin_the_buffer_of_its_request() {
    let mut world = World::new(1, 1);
    world.input(node(1), Input::LocalMode(true));
    let buffer = receive_buffer(&[7; 100]);

    world.request(node(1), world.fresh_id(), put(buffer.slice(..100)), Duration::from_secs(5));
    while world.store(node(1)) {}

    assert_eq!(world.content(node(1), "small").unwrap()[..], [7; 100]);
    assert!(buffer.is_unique());
}
