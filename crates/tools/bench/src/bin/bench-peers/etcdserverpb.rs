//! The part of etcd's protocol that the comparison needs.
#![allow(dead_code, unreachable_pub, clippy::all, clippy::wildcard_imports, reason = "generated from proto")]

tonic::include_proto!("etcdserverpb");
