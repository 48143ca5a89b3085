//! Lists every page and form behind the sign-in.

use futures::future::BoxFuture;
use http::Method;

use crate::{
    pages::{
        access, accounts, apps, audit, binding, compare, consumers, deletion, fleet, import, issuers, live, members,
        quota, rollouts, search, secret, secret_forms, secrets, selection, services, sign_in, stores, tokens, workers,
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
    ($($method:ident $path:literal $(needs $needs:literal)? $(takes $bytes:ident)? => $page:path;)*) => {
        &[$(Route {
            method: Method::$method,
            path: $path,
            needs: list_routes!(@or None $(, Some($needs))?),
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
    POST "/accounts" needs "accounts.create" => accounts::create;

    GET "/accounts/{account}" needs "stores.list" => apps::overview::open;
    GET "/accounts/{account}/apps" needs "apps.list" => apps::overview::show;
    GET "/accounts/{account}/new-app" needs "bindings.create_app" => apps::create::show;
    POST "/accounts/{account}/new-app" needs "bindings.create_app" takes IMPORT_BYTES_MAX => apps::create::send;
    GET "/accounts/{account}/apps/{kind}/{name}" needs "apps.show" => apps::detail::show;
    POST "/accounts/{account}/apps/{kind}/{name}/values" needs "secrets.set_values" takes IMPORT_BYTES_MAX
        => apps::values::save;
    POST "/accounts/{account}/apps/{kind}/{name}/edit" needs "apps.change" => apps::detail::edit;
    POST "/accounts/{account}/apps/{kind}/{name}/allow" needs "apps.change" => apps::detail::allow;
    POST "/accounts/{account}/apps/{kind}/{name}/delete" needs "apps.delete" => apps::detail::delete;

    GET "/accounts/{account}/secrets" needs "stores.list" => stores::open;
    GET "/accounts/{account}/stores" needs "stores.list" => stores::list;
    POST "/accounts/{account}/stores" needs "stores.create" => stores::create;
    GET "/accounts/{account}/compare" needs "stores.compare" => compare::show;
    GET "/accounts/{account}/stores/{store}/scopes" needs "stores.edit" => stores::show_scopes;
    POST "/accounts/{account}/stores/{store}/scopes" needs "stores.edit" => stores::set_scopes;
    GET "/accounts/{account}/search" needs "secrets.browse" => search::show;
    POST "/accounts/{account}/copy" needs "secrets.copy_across" => selection::copy;
    GET "/accounts/{account}/stores/{store}/copy-selected" needs "bindings.bind" => selection::show_copy;
    GET "/accounts/{account}/stores/{store}/delete-selected" needs "secrets.delete" => selection::show_delete;
    POST "/accounts/{account}/stores/{store}/delete-selected" needs "secrets.delete" => selection::delete;
    GET "/accounts/{account}/stores/{store}" needs "secrets.browse" => secrets::list;
    POST "/accounts/{account}/stores/{store}/delete" needs "stores.delete" => stores::delete;
    GET "/accounts/{account}/stores/{store}/new" needs "secrets.create" => secret_forms::show_create;
    POST "/accounts/{account}/stores/{store}/new" needs "secrets.create" => secret_forms::create;
    GET "/accounts/{account}/stores/{store}/import" needs "secrets.set_values" => import::show;
    POST "/accounts/{account}/stores/{store}/import" needs "secrets.set_values" takes IMPORT_BYTES_MAX => import::send;
    GET "/accounts/{account}/stores/{store}/secrets/{secret}" needs "secrets.show" => secret::show;
    GET "/accounts/{account}/stores/{store}/secrets/{secret}/value" needs "secrets.set_value"
        => secret_forms::show_value;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/value" needs "secrets.set_value"
        => secret_forms::set_value;
    GET "/accounts/{account}/stores/{store}/secrets/{secret}/edit" needs "secrets.change" => secret_forms::show_edit;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/edit" needs "secrets.change" => secret_forms::edit;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/duplicate" needs "secrets.duplicate" => secret::duplicate;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/rollback" needs "secrets.move_pointer"
        => secret::roll_back;
    GET "/accounts/{account}/stores/{store}/secrets/{secret}/delete" needs "secrets.delete" => deletion::show;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/delete" needs "secrets.delete" => deletion::delete;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/undelete" needs "secrets.undelete" => deletion::undelete;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/destroy" needs "secrets.destroy" => deletion::destroy;

    GET "/accounts/{account}/rollouts" needs "rollouts.list" => rollouts::list;
    POST "/accounts/{account}/stores/{store}/secrets/{secret}/rollout" needs "rollouts.steer" => rollouts::steer;

    GET "/accounts/{account}/services" needs "consumers.list" => services::list;
    POST "/accounts/{account}/services" needs "consumers.create" => services::create;
    GET "/accounts/{account}/choices" needs "secrets.browse" => binding::show_choices;
    GET "/accounts/{account}/consumers/{kind}/{name}" needs "consumers.list_tokens" => consumers::show;
    GET "/accounts/{account}/consumers/{kind}/{name}/bind" needs "bindings.bind" => binding::show;
    POST "/accounts/{account}/consumers/{kind}/{name}/bind" needs "bindings.bind" => binding::add;
    POST "/accounts/{account}/consumers/{kind}/{name}/unbind" needs "bindings.unbind" => consumers::unbind;
    POST "/accounts/{account}/consumers/{kind}/{name}/tokens" needs "consumers.create_token" => consumers::create_token;
    POST "/accounts/{account}/consumers/{kind}/{name}/revoke" needs "consumers.revoke_token" => consumers::revoke_token;
    POST "/accounts/{account}/consumers/{kind}/{name}/delete" needs "consumers.delete" => consumers::delete;
    GET "/accounts/{account}/workers/{worker}" needs "workers.show" => workers::show_deployments;
    GET "/accounts/{account}/workers/{worker}/settings" needs "workers.show" => workers::show_settings;
    GET "/accounts/{account}/workers/{worker}/bind" needs "workers.upload" => binding::show;
    POST "/accounts/{account}/workers/{worker}/bind" needs "workers.upload" => binding::add;
    POST "/accounts/{account}/workers/{worker}/unbind" needs "workers.upload" => workers::unbind;
    POST "/accounts/{account}/workers/{worker}/deploy" needs "workers.deploy" => workers::deploy;

    GET "/fleet" needs "fleet.list" => fleet::show;
    GET "/fleet/keys" needs "keys.status" => fleet::show_keys;
    GET "/audit" needs "audit.list" => audit::list;
    GET "/audit/export" needs "audit.export" => audit::export;

    GET "/members" needs "members.list" => members::list;
    POST "/members/grant" needs "members.grant" => members::grant;
    POST "/members/revoke" needs "members.revoke" => members::revoke;
    POST "/members/delete" needs "members.delete" => members::delete;
    GET "/people" needs "members.list" => access::review_person;
    POST "/people/offboard" needs "access.offboard" => access::offboard;
    GET "/accounts/{account}/stores/{store}/access" needs "access.list" => access::review_store;
    GET "/accounts/{account}/consumers/{kind}/{name}/access" needs "access.list" => access::review_consumer;
    GET "/tokens" needs "tokens.list" => tokens::list;
    POST "/tokens" needs "tokens.create" => tokens::create;
    POST "/tokens/roll" needs "tokens.roll" => tokens::roll;
    POST "/tokens/revoke" needs "tokens.revoke" => tokens::revoke;
    GET "/issuers" needs "issuers.list" => issuers::list;
    POST "/issuers" needs "issuers.create" => issuers::create;
    POST "/issuers/edit" needs "issuers.edit" => issuers::edit;
    POST "/issuers/delete" needs "issuers.delete" => issuers::delete;
    POST "/issuers/rules" needs "issuers.create_rule" => issuers::create_rule;
    POST "/issuers/rules/delete" needs "issuers.delete_rule" => issuers::delete_rule;
    POST "/issuers/test" needs "issuers.test" => issuers::test;
    GET "/accounts/{account}/quota" needs "accounts.show_quota" => quota::show;
    POST "/accounts/{account}/quota" needs "accounts.set_quota" => quota::change;
};
