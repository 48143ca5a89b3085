//! The build script generates these modules from the files in `proto`. The comments of those files are the
//! documentation.

/// The public API, package `cinnabar.v1`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::wildcard_imports, reason = "generated from proto")]
pub mod v1 {
    tonic::include_proto!("cinnabar.v1");
}

/// The protocol between nodes, package `cinnabar.internal.v1`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::wildcard_imports, reason = "generated from proto")]
pub mod internal {
    tonic::include_proto!("cinnabar.internal.v1");
}

/// The descriptors of all proto files, as an encoded `FileDescriptorSet`. gRPC reflection serves them.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/cinnabar.descriptors"));

/// A request for a mutating operation. It may carry a request id, by which the server recognises a retry.
pub trait Change: prost::Message {
    /// Returns the field with the id, which is empty if there is none.
    fn request_id(&mut self) -> &mut String;
}

macro_rules! payload {
    ($message:ty) => {
        impl crate::rpc::Payload for $message {
            fn append_to(&self, buffer: &mut Vec<u8>) {
                // A vector grows, so this cannot fail.
                let _ = prost::Message::encode(self, buffer);
            }

            fn to_vec(&self) -> Vec<u8> {
                prost::Message::encode_to_vec(self)
            }

            fn from_bytes(bytes: bytes::Bytes) -> Result<Self, prost::DecodeError> {
                prost::Message::decode(bytes)
            }
        }
    };
}

macro_rules! rpc {
    ($service:ident $rpc:ident $operation:literal ($request:ident) -> $reply:ident) => {
        impl crate::rpc::Rpc for v1::$request {
            const PATH: &'static str = concat!("/cinnabar.v1.", stringify!($service), "/", stringify!($rpc));
            const OPERATION: &'static str = $operation;
            type Reply = v1::$reply;
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/services.rs"));

macro_rules! page_rpcs {
    ($($rpc:ident($request:ident) -> $reply:ident;)*) => {$(
        payload!(internal::$request);
        payload!(internal::$reply);

        impl crate::rpc::Rpc for internal::$request {
            const PATH: &'static str = concat!("/cinnabar.internal.v1.Pages/", stringify!($rpc));
            const OPERATION: &'static str = v1::ListAppsRequest::OPERATION;
            type Reply = internal::$reply;
        }
    )*};
}

page_rpcs! {
    ListProjects(ListProjectsRequest) -> ListProjectsReply;
    FindApps(FindAppsRequest) -> FindAppsReply;
}

/// Returns the files of `cinnabar.v1`, without those that nodes use among themselves.
pub fn describe_public_api() -> Result<prost_types::FileDescriptorSet, prost::DecodeError> {
    let mut set: prost_types::FileDescriptorSet = prost::Message::decode(DESCRIPTORS)?;
    set.file.retain(|file| file.package() == "cinnabar.v1");
    Ok(set)
}
