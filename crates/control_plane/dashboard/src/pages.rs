//! Page and form handlers. A page handler calls operations and renders their replies. A form handler builds an API
//! request from the form's fields, and then redirects.

pub(crate) mod access;
pub(crate) mod accounts;
pub(crate) mod apps;
pub(crate) mod audit;
pub(crate) mod binding;
pub(crate) mod compare;
pub(crate) mod consumers;
pub(crate) mod deletion;
pub(crate) mod fleet;
pub(crate) mod import;
pub(crate) mod issuers;
pub(crate) mod live;
pub(crate) mod members;
pub(crate) mod proposals;
pub(crate) mod quota;
pub(crate) mod rollouts;
mod rotators;
pub(crate) mod search;
pub(crate) mod secret;
pub(crate) mod secret_forms;
pub(crate) mod secrets;
pub(crate) mod selection;
pub(crate) mod services;
pub(crate) mod sign_in;
pub(crate) mod stores;
pub(crate) mod tokens;
pub(crate) mod variables;
pub(crate) mod workers;
