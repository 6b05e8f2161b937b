//! gRPC-Web translation, so that the router and the daemons see plain gRPC only.

use std::convert::Infallible;

use axum::{body::Body as AxumBody, extract::Request, middleware::Next, response::Response};
use http::header::CONTENT_TYPE;
use tonic::body::Body;
use tonic_web::GrpcWebLayer;
use tower::{Layer as _, ServiceExt as _, service_fn};

/// Translates a gRPC-Web request and its response; other requests pass unchanged.
pub async fn translate(request: Request, next: Next) -> Response {
    let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    if !kind.is_some_and(|kind| kind.starts_with("application/grpc-web")) {
        return next.run(request).await;
    }
    let inner = service_fn(move |request: http::Request<Body>| {
        let next = next.clone();
        async move { Ok::<_, Infallible>(next.run(request.map(AxumBody::new)).await) }
    });
    let response = GrpcWebLayer::new().layer(inner).oneshot(request).await;
    response.unwrap_or_else(|never| match never {}).map(AxumBody::new)
}
