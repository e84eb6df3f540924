//! Tests gRPC reflection and health checks, which let generic tools use the admin socket.

use std::collections::BTreeSet;

use etcdr_schemas::pb::ADMIN_DESCRIPTOR;
use prost::Message;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::admin::{socket_config, start_server};

const SERVICE: &str = "etcdr.admin.v1.Admin";

/// The subset of `google.protobuf.FileDescriptorSet` that names services and methods.
#[derive(Clone, PartialEq, prost::Message)]
struct FileDescriptorSet {
    #[prost(message, repeated, tag = "1")]
    files: Vec<FileDescriptor>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct FileDescriptor {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<ServiceDescriptor>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ServiceDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    methods: Vec<MethodDescriptor>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MethodDescriptor {
    #[prost(string, tag = "1")]
    name: String,
}

/// Returns the names of the admin service's methods in `files`.
fn admin_methods(files: &[FileDescriptor]) -> BTreeSet<String> {
    let services =
        files.iter().flat_map(|file| file.services.iter().map(move |service| (file, service)));
    let admin =
        services.filter(|(file, service)| format!("{}.{}", file.package, service.name) == SERVICE);
    admin
        .flat_map(|(_, service)| service.methods.iter().map(|method| method.name.clone()))
        .collect()
}

async fn reflect(channel: &Channel, request: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(request) };
    let mut client = ServerReflectionClient::new(channel.clone());
    let response = client.server_reflection_info(tokio_stream::iter([request])).await.unwrap();
    let response = response.into_inner().message().await.unwrap().expect("an answer");
    response.message_response.expect("it says something")
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_lists_the_service_and_its_methods_and_health_checks_pass() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.sock");
    let server = start_server(&socket_config(&path));
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(hyper_util::rt::TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://agent");
    let channel = endpoint.connect_with_connector(connector).await.unwrap();

    let MessageResponse::ListServicesResponse(listed) =
        reflect(&channel, MessageRequest::ListServices(String::new())).await
    else {
        panic!("no list of services")
    };
    let names: BTreeSet<_> = listed.service.iter().map(|service| service.name.as_str()).collect();
    for name in [SERVICE, "grpc.health.v1.Health"] {
        assert!(names.contains(name), "no {name} in {names:?}");
    }

    let symbol = MessageRequest::FileContainingSymbol(SERVICE.to_owned());
    let MessageResponse::FileDescriptorResponse(described) = reflect(&channel, symbol).await else {
        panic!("the service is not described")
    };
    let files = described.file_descriptor_proto.iter();
    let files: Vec<_> =
        files.map(|bytes| FileDescriptor::decode(bytes.as_slice()).unwrap()).collect();
    let served_methods = admin_methods(&files);
    let declared = FileDescriptorSet::decode(ADMIN_DESCRIPTOR).unwrap();
    assert_eq!(served_methods, admin_methods(&declared.files));
    assert!(
        served_methods.len() >= 8 && served_methods.contains("SaveSnapshot"),
        "{served_methods:?}"
    );

    // The server must implement every method that it describes.
    for method in &served_methods {
        let path = format!("/{SERVICE}/{method}").parse().unwrap();
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<(), ()>::default();
        if let Err(status) = grpc.unary(tonic::Request::new(()), path, codec).await {
            assert_ne!(status.code(), tonic::Code::Unimplemented, "{method}: {status}");
        }
    }

    let mut health = HealthClient::new(channel);
    for service in ["", SERVICE] {
        let request = HealthCheckRequest { service: service.to_owned() };
        let response = health.check(request).await.unwrap().into_inner();
        assert_eq!(response.status().as_str_name(), "SERVING", "{service:?}");
    }
    let request = HealthCheckRequest { service: "etcdr.admin.v1.Nobody".to_owned() };
    assert_eq!(health.check(request).await.unwrap_err().code(), tonic::Code::NotFound);
    server.stop().await;
}
