//! Lists the operations of the public gRPC API. The RPC `Stores.ListDeleted` is the operation
//! `operations::stores::LIST_DELETED`, so an RPC in `proto` without its operation does not compile.

use crate::operations::{
    self,
    operation::{AnyOperation, Declaration},
};

macro_rules! list_operations {
    ($($service:ident $module:ident $_server:ident $_client:path {
        $($_doc:literal $_retry:ident $_method:ident =
            $rpc:ident $_function:ident $operation:ident($_request:ty) -> $_reply:ty;)*
    } streams {
        $($_stream:ident = $stream_rpc:ident $_start:ident $stream_operation:ident($_first:ty) -> $_part:ty;)*
    })*) => {
        pub(crate) static RPCS: &[(&str, &dyn AnyOperation)] = &[$(
            $((concat!(stringify!($service), ".", stringify!($rpc)), &operations::$module::$operation),)*
            $((concat!(stringify!($service), ".", stringify!($stream_rpc)), &operations::$module::$stream_operation),)*
        )*];
    };
}

wire::with_services!(list_operations);

/// Lists the RPCs that control nodes serve, as `Service.Method`, each with its declaration.
pub fn rpcs() -> impl Iterator<Item = (&'static str, Declaration)> {
    RPCS.iter().map(|(rpc, operation)| (*rpc, operation.declaration()))
}

/// Finds an operation by its name, such as `stores.list_deleted`.
pub(crate) fn find_operation(name: &str) -> Option<&'static dyn AnyOperation> {
    RPCS.iter().map(|(_, operation)| *operation).find(|operation| operation.declaration().name == name)
}

#[cfg(test)]
mod tests {
    use state::{Permission, Role};

    use super::*;

    macro_rules! list_retries {
        ($($_service:ident $module:ident $_server:ident $_client:path {
            $($_doc:literal $retry:ident $_method:ident =
                $_rpc:ident $_function:ident $operation:ident($_request:ty) -> $_reply:ty;)*
        } streams $_streams:tt)*) => {
            static RETRIES: &[(&str, &dyn AnyOperation)] =
                &[$($((stringify!($retry), &operations::$module::$operation),)*)*];
        };
    }

    wire::with_services!(list_retries);

    #[test]
    fn operation_is_named_after_its_rpc() {
        for (rpc, declaration) in rpcs() {
            assert_eq!(declaration.name.replace('_', ""), rpc.to_lowercase());
        }
    }

    /// This test skips operations on sessions, logins and read tokens, because they write without needing a permission.
    /// It also skips copying backups, which only reads, but is closed to mere readers.
    #[test]
    fn edit_permission_implies_a_write_operation() {
        let needs_right = |name: &str| {
            !name.starts_with("sessions.")
                && !name.starts_with("logins.")
                && !["consumers.create_read_token", "tokens.log_out"].contains(&name)
                && !["backups.compare", "backups.read_file"].contains(&name)
        };

        for (retry, operation) in RETRIES.iter().filter(|(_, operation)| needs_right(operation.declaration().name)) {
            let Declaration { name, need, changes } = operation.declaration();
            let may_change = need.right().is_some_and(|right| right.permission() == Permission::Edit);
            assert_eq!(changes, may_change, "{name}");
            assert!(changes || *retry == "repeatable", "{name} has a request id");
            assert!(
                !changes
                    || name == "proposals.decide"
                    || need.right().is_some_and(|right| !right.roles().contains(Role::Reporter)),
                "{name} is open to Reporters"
            );
        }
    }
}
