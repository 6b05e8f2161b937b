//! Browser support: the web UI's files, gRPC-Web and CSRF protection.

pub mod assets;
pub mod grpc_web;
pub mod origin;
pub mod rest;
