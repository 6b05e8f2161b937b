//! The frequent calls of [`ConfigStore`], as boxed futures.
//!
//! The future of a generated client is deeply nested. Unboxed, the compiler proves it `Send` again for every task and
//! handler that awaits it, and instantiates it again in every crate.

use futures_util::future::BoxFuture;
use quorate_proto::config::v1::{
    AppendLogRequest, AppendLogResponse, DeleteRequest, DeleteResponse, GetGeneratedRequest,
    GetGeneratedResponse, GetRequest, GetResponse, GetStatusRequest, GetStatusResponse, ListGuestsRequest,
    ListGuestsResponse, ListRequest, ListResponse, MkdirRequest, MkdirResponse, PutRequest, PutResponse,
    TouchAsLearnerRequest, TouchAsLearnerResponse, TransactRequest, TransactResponse,
};
use tonic::{Request, Response, Status};

use crate::ConfigStore;

/// Each function makes the call of the same name.
macro_rules! boxed_calls {
    ($($client:ident.$method:ident($request:ty) -> $response:ty;)*) => {$(
        #[inline(never)]
        pub(crate) fn $method(
            store: &ConfigStore,
            request: Request<$request>,
        ) -> BoxFuture<'static, Result<Response<$response>, Status>> {
            let mut client = store.$client();
            Box::pin(async move { client.$method(request).await })
        }
    )*};
}

boxed_calls! {
    config_client.get(GetRequest) -> GetResponse;
    config_client.put(PutRequest) -> PutResponse;
    config_client.delete(DeleteRequest) -> DeleteResponse;
    config_client.transact(TransactRequest) -> TransactResponse;
    config_client.mkdir(MkdirRequest) -> MkdirResponse;
    config_client.list(ListRequest) -> ListResponse;
    config_client.get_status(GetStatusRequest) -> GetStatusResponse;
    replication_client.touch_as_learner(TouchAsLearnerRequest) -> TouchAsLearnerResponse;
    status_client.list_guests(ListGuestsRequest) -> ListGuestsResponse;
    status_client.get_generated(GetGeneratedRequest) -> GetGeneratedResponse;
    status_client.append_log(AppendLogRequest) -> AppendLogResponse;
}
