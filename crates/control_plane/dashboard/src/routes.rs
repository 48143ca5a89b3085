//! Lists every page and form behind the sign-in.

use futures::future::BoxFuture;
use http::Method;
use wire::{rpc::Rpc, v1};

use crate::{
    pages::{
        access, accounts, apps, audit, binding, compare, consumers, deletion, fleet, import, issuers, live, members,
        proposals, quota, rollouts, search, secret, secret_forms, secrets, selection, services, sign_in, stores,
        tokens, workers,
    },
    request::{PageRequest, PageResult},
};

/// The size limit of a form. It fits the largest value twice, because a form may contain both text and a file.
const FORM_BYTES_MAX: usize = 512 << 10;
/// The size limit of an import form. It matches the 4 MiB of values that one write can hold.
const IMPORT_BYTES_MAX: usize = 4 << 20;

/// A page or form handler, with its URL and required permission.
pub struct Route {
    pub method: Method,
    /// The URL pattern. Each `{name}` matches one path segment.
    pub path: &'static str,
    /// The operation that the user must be allowed to perform. `None` allows any session.
    pub needs: Option<&'static str>,
    pub(crate) bytes_max: usize,
    pub(crate) page: for<'a> fn(&'a PageRequest) -> BoxFuture<'a, PageResult>,
}

/// Lists all routes that require a session.
pub fn routes() -> &'static [Route] {
    ROUTES
}

macro_rules! list_routes {
    ($($method:ident $path:literal $(needs $needs:ident)? $(takes $bytes:ident)? => $page:path;)*) => {
        &[$(Route {
            method: Method::$method,
            path: $path,
            needs: list_routes!(@or None $(, Some(v1::$needs::OPERATION))?),
            bytes_max: list_routes!(@or FORM_BYTES_MAX $(, $bytes)?),
            page: |request| Box::pin($page(request)),
        }),*]
    };
    (@or $default:expr) => { $default };
    (@or $default:expr, $given:expr) => { $given };
}

static ROUTES: &[Route] = list_routes! {
    GET "/" => accounts::open_home;
    GET "/apps" => accounts::open_apps;
    GET "/secrets" => accounts::open_secrets;
    GET "/services" => accounts::open_services;
    GET "/rollouts" => accounts::open_rollouts;
    GET "/quota" => accounts::open_quota;
    GET "/live" => live::show;
    POST "/sign-out" => sign_in::sign_out;
    GET "/accounts" => accounts::list;
    POST "/accounts" needs CreateAccountRequest => accounts::create;
    POST "/accounts/{account}/rename" needs EditAccountRequest => accounts::rename;

    GET "/accounts/{account}" needs ListStoresRequest => apps::home::open;
    GET "/accounts/{account}/apps" needs ListAppsRequest => apps::home::show;
    POST "/accounts/{account}/restore-app" needs UndeleteAppRequest => apps::deleted::restore;
    GET "/accounts/{account}/new-app" needs CreateAppWithValuesRequest => apps::create::show;
    POST "/accounts/{account}/new-app" needs CreateAppWithValuesRequest takes IMPORT_BYTES_MAX
        => apps::create::send;
    GET "/accounts/{account}/apps/{kind}/{name}" needs ShowAppRequest => apps::detail::show;
    // In a protected environment, any role suffices to propose these two.
    POST "/accounts/{account}/apps/{kind}/{name}/values" needs DecideProposalRequest takes IMPORT_BYTES_MAX
        => apps::draft::send;
    POST "/accounts/{account}/apps/{kind}/{name}/rollback" needs DecideProposalRequest => apps::history::roll_back;
    POST "/accounts/{account}/apps/{kind}/{name}/edit" needs MoveStoreRequest => apps::detail::edit;
    POST "/accounts/{account}/apps/{kind}/{name}/rename" needs RenameAppRequest => apps::detail::rename;
    POST "/accounts/{account}/apps/{kind}/{name}/allow" needs ChangeAppRequest => apps::detail::allow;
    POST "/accounts/{account}/apps/{kind}/{name}/delete" needs DeleteAppRequest => apps::detail::delete;

    GET "/accounts/{account}/secrets" needs ListStoresRequest => stores::open;
    GET "/accounts/{account}/stores" needs ListStoresRequest => stores::list;
    POST "/accounts/{account}/stores" needs CreateStoreRequest => stores::create;
    POST "/accounts/{account}/restore-store" needs UndeleteStoreRequest => stores::restore;
    GET "/accounts/{account}/compare" needs CompareManyStoresRequest => compare::show;
    GET "/accounts/{account}/stores/{store}/scopes" needs EditStoreRequest => stores::show_scopes;
    POST "/accounts/{account}/stores/{store}/scopes" needs EditStoreRequest => stores::set_scopes;
    GET "/accounts/{account}/search" needs BrowseSecretsRequest => search::show;
    POST "/accounts/{account}/copy" needs CopySecretsRequest => selection::copy;
    GET "/accounts/{account}/stores/{store}/copy-selected" needs BindRequest => selection::show_copy;
    GET "/accounts/{account}/stores/{store}/delete-selected" needs WriteSecretsRequest => selection::show_delete;
    POST "/accounts/{account}/stores/{store}/delete-selected" needs WriteSecretsRequest => selection::delete;
    GET "/accounts/{account}/stores/{store}" needs BrowseSecretsRequest => secrets::list;
    POST "/accounts/{account}/stores/{store}/delete" needs DeleteStoreRequest => stores::delete;
    GET "/accounts/{account}/stores/{store}/new" needs WriteSecretsRequest => secret_forms::show_create;
    POST "/accounts/{account}/stores/{store}/new" needs WriteSecretsRequest => secret_forms::create;
    GET "/accounts/{account}/stores/{store}/import" needs WriteSecretsRequest => import::show;
    POST "/accounts/{account}/stores/{store}/import" needs WriteSecretsRequest takes IMPORT_BYTES_MAX => import::send;
    GET "/accounts/{account}/stores/{store}/secrets/{secret}" needs ShowSecretRequest => secret::show;
    GET "/accounts/{account}/stores/{store}/secrets/{secret}/value" needs WriteSecretsRequest
        => secret_forms::show_value;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/value" needs WriteSecretsRequest
        => secret_forms::set_value;
    GET "/accounts/{account}/stores/{store}/secrets/{secret}/edit" needs ChangeSecretRequest => secret_forms::show_edit;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/edit" needs ChangeSecretRequest => secret_forms::edit;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/duplicate" needs DuplicateSecretRequest
        => secret::duplicate;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/rollback" needs MovePointerRequest
        => secret::roll_back;
    GET "/accounts/{account}/stores/{store}/secrets/{secret}/delete" needs WriteSecretsRequest => deletion::show;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/delete" needs WriteSecretsRequest => deletion::delete;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/undelete" needs UndeleteSecretRequest
        => deletion::undelete;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/destroy" needs DestroySecretRequest => deletion::destroy;

    GET "/proposals" needs ListProposalsRequest => proposals::show;
    POST "/proposals" needs DecideProposalRequest => proposals::decide;

    GET "/accounts/{account}/rollouts" needs ListRolloutsRequest => rollouts::list;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/rollout" needs SteerRolloutRequest => rollouts::steer;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/retry" needs RetryRolloutRequest => rollouts::retry;

    GET "/accounts/{account}/services" needs ListConsumersRequest => services::list;
    POST "/accounts/{account}/services" needs CreateConsumerRequest => services::create;
    GET "/accounts/{account}/choices" needs BrowseSecretsRequest => binding::show_choices;
    GET "/accounts/{account}/consumers/{kind}/{name}" needs ListConsumerTokensRequest => consumers::show;
    GET "/accounts/{account}/consumers/{kind}/{name}/bind" needs BindRequest => binding::show;
    POST "/accounts/{account}/consumers/{kind}/{name}/bind" needs BindRequest => binding::add;
    POST "/accounts/{account}/consumers/{kind}/{name}/unbind" needs UnbindRequest => consumers::unbind;
    POST "/accounts/{account}/consumers/{kind}/{name}/tokens" needs CreateConsumerTokenRequest
        => consumers::create_token;
    POST "/accounts/{account}/consumers/{kind}/{name}/revoke" needs RevokeConsumerTokenRequest
        => consumers::revoke_token;
    POST "/accounts/{account}/consumers/{kind}/{name}/delete" needs DeleteConsumerRequest => consumers::delete;
    GET "/accounts/{account}/workers/{worker}" needs ShowWorkerRequest => workers::show_deployments;
    GET "/accounts/{account}/workers/{worker}/settings" needs ShowWorkerRequest => workers::show_settings;
    GET "/accounts/{account}/workers/{worker}/bind" needs UploadWorkerRequest => binding::show;
    POST "/accounts/{account}/workers/{worker}/bind" needs UploadWorkerRequest => binding::add;
    POST "/accounts/{account}/workers/{worker}/unbind" needs UploadWorkerRequest => workers::unbind;
    POST "/accounts/{account}/workers/{worker}/deploy" needs DeployWorkerRequest => workers::deploy;

    GET "/fleet" needs ListFleetRequest => fleet::show;
    GET "/fleet/keys" needs KeyStatusRequest => fleet::show_keys;
    GET "/audit" needs ListAuditRequest => audit::list;
    GET "/audit/export" needs ExportAuditRequest => audit::export;

    GET "/members" needs ListMembersRequest => members::list;
    POST "/members/grant" needs GrantRoleRequest => members::grant;
    POST "/members/revoke" needs RevokeRoleRequest => members::revoke;
    POST "/members/delete" needs DeleteMemberRequest => members::delete;
    GET "/people" needs ListMembersRequest => access::review_person;
    POST "/people/offboard" needs OffboardRequest => access::offboard;
    GET "/accounts/{account}/stores/{store}/access" needs ListAccessRequest => access::review_store;
    GET "/accounts/{account}/consumers/{kind}/{name}/access" needs ListAccessRequest => access::review_consumer;
    GET "/tokens" needs ListTokensRequest => tokens::list;
    POST "/tokens" needs CreateTokenRequest => tokens::create;
    POST "/tokens/roll" needs RollTokenRequest => tokens::roll;
    POST "/tokens/revoke" needs RevokeTokenRequest => tokens::revoke;
    GET "/issuers" needs ListIssuersRequest => issuers::list;
    POST "/issuers" needs CreateIssuerRequest => issuers::create;
    POST "/issuers/edit" needs EditIssuerRequest => issuers::edit;
    POST "/issuers/delete" needs DeleteIssuerRequest => issuers::delete;
    POST "/issuers/rules" needs CreateRuleRequest => issuers::create_rule;
    POST "/issuers/rules/delete" needs DeleteRuleRequest => issuers::delete_rule;
    POST "/issuers/test" needs TestTokenRequest => issuers::test;
    GET "/accounts/{account}/quota" needs ShowQuotaRequest => quota::show;
    POST "/accounts/{account}/quota" needs SetQuotaRequest => quota::change;
};
