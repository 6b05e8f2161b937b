//! gRPC reflection, versions 1 and 1alpha.
//!
//! Decoding the descriptors would be most of a daemon's startup time, so each service is built on its first call.

use std::{
    sync::{Arc, LazyLock},
    task::{Context, Poll},
};

use tonic::{server::NamedService, service::Routes};
use tonic_reflection::server::Builder;
use tower::{Service, ServiceExt as _, util::Oneshot};

const VALID: &str = "descriptors were encoded by the compiler";

/// Adds both versions. They list `services` along with health and themselves, or with `None` the services of all daemons.
#[must_use]
pub fn add(routes: Routes, services: Option<Vec<&'static str>>) -> Routes {
    let same = services.clone();
    let v1 = move || builder(same, "grpc.reflection.v1.ServerReflection").build_v1().expect(VALID);
    let v1alpha =
        move || builder(services, "grpc.reflection.v1alpha.ServerReflection").build_v1alpha().expect(VALID);
    routes.add_service(Lazy::new(v1)).add_service(Lazy::new(v1alpha))
}

fn builder(services: Option<Vec<&'static str>>, own: &'static str) -> Builder<'static> {
    let all = Builder::configure()
        .register_encoded_file_descriptor_set(quorate_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        // No method refers to `google.rpc`, but clients need it to decode the details of an error.
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET);
    let Some(services) = services else { return all };
    ["grpc.health.v1.Health", own].into_iter().chain(services).fold(all, Builder::with_service_name)
}

type Constructor<S> = Box<dyn FnOnce() -> S + Send>;

/// A service that is built when it is first called.
#[derive(Clone)]
struct Lazy<S>(Arc<LazyLock<S, Constructor<S>>>);

impl<S> Lazy<S> {
    fn new(build: impl FnOnce() -> S + Send + 'static) -> Self {
        Self(Arc::new(LazyLock::new(Box::new(build))))
    }
}

impl<S: NamedService> NamedService for Lazy<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<R> + Clone, R> Service<R> for Lazy<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Oneshot<S, R>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        S::clone(&self.0).oneshot(request)
    }
}
