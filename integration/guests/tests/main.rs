//! The integration tests of `guest-tests`, linked into one executable.

mod backup;
mod cloud_image;
mod cloud_init;
mod commands;
mod containers;
mod evacuate;
mod firewall;
mod firmware;
mod gray;
mod ha;
mod ha_files;
mod ha_lease;
mod hardware;
mod hot_plug;
mod image_locks;
mod life_cycle;
mod linux;
mod migration;
mod moves;
mod networks;
mod ownership;
mod refused_moves;
mod sessions;
mod settings;
mod volumes;
mod watching;
