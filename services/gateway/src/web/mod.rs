//! Browser support: the web UI's files, the manual, gRPC-Web, CSRF protection and the redirect to HTTPS.

pub mod assets;
pub mod grpc_web;
pub mod manual;
pub mod origin;
pub mod redirect;
pub mod rest;
