//! A client that uses only the `quorate-proto` API of release 709f926. Do not adapt it to a later API: it must compile as it is.

use cluster_tests::Lab;
use quorate_proto::{
    config::v1::{
        EntryKind, GetRequest, ListRequest, PutRequest, TransactOperation, TransactRequest, WatchRequest,
        change,
        config_service_client::ConfigServiceClient,
        transact_operation::{Operation, Rename},
    },
    membership::v1::{ListMembersRequest, membership_service_client::MembershipServiceClient},
};
use tonic::Code;
use tonic_types::StatusExt as _;

#[tokio::test(flavor = "multi_thread")]
#[allow(clippy::needless_update, reason = "messages may gain fields")]
async fn a_client_of_the_first_release_compiles_and_runs() -> Result<(), tonic::Status> {
    let lab = Lab::cluster(1).await;
    let mut config = ConfigServiceClient::new(lab.node(1).gateway());

    let members = MembershipServiceClient::new(lab.node(1).gateway())
        .list_members(ListMembersRequest::default())
        .await?;
    let members: Vec<_> =
        members.into_inner().members.into_iter().map(|member| (member.name, member.online)).collect();
    assert_eq!(members, [("hp1".to_owned(), true)]);

    let create = PutRequest {
        path: "app/a".into(),
        content: "one".into(),
        expected_version: Some(0),
        make_parents: true,
        ..Default::default()
    };
    let entry = config.put(create.clone()).await?.into_inner().entry.expect("an entry");
    assert_eq!((entry.kind(), entry.size, entry.writer), (EntryKind::File, 3, 1));
    let rejected = config.put(create).await.expect_err("the file exists");
    let info = rejected.get_details_error_info().expect("an ErrorInfo");
    assert_eq!(
        (rejected.code(), &*info.domain, &*info.reason),
        (Code::AlreadyExists, "quorate", "ALREADY_EXISTS")
    );

    let watch =
        WatchRequest { prefix: "app".into(), after_version: Some(entry.version), ..Default::default() };
    let mut changes = config.watch(watch).await?.into_inner();
    let rename = Operation::Rename(Rename { from: "app/a".into(), to: "app/b".into(), ..Default::default() });
    let operations = vec![TransactOperation { operation: Some(rename), ..Default::default() }];
    config.transact(TransactRequest { operations, ..Default::default() }).await?;
    let change = loop {
        if let Some(change) = changes.message().await?.expect("the stream is open").changes.pop() {
            break change;
        }
    };
    assert_eq!(change.kind(), change::Kind::Renamed);

    let listed = config.list(ListRequest { path: "app".into(), ..Default::default() }).await?.into_inner();
    assert_eq!(listed.entries.iter().map(|entry| &*entry.path).collect::<Vec<_>>(), ["app/b"]);
    let read =
        config.get(GetRequest { path: "app/b".into(), linearizable: true, ..Default::default() }).await?;
    assert_eq!(read.into_inner().content, "one");
    Ok(())
}
