//! Helpers for requests that edit a secret or an issuer.

use crate::{v1, v1::secret_edit::Edit};

impl From<Edit> for v1::SecretEdit {
    fn from(edit: Edit) -> Self {
        Self { edit: Some(edit) }
    }
}

impl v1::EditIssuerRequest {
    /// Whether the request sets any option.
    pub fn has_options(&self) -> bool {
        !self.client_secret.is_empty()
            || self.remove_client_secret
            || self.all_rules.or(self.userinfo).is_some()
            || self.redirect_uri.is_some()
            || self.identifying_claims.is_some()
            || !self.urls.is_empty()
    }
}
