//! Translates `Secrets.Edit`, which has a field for each option, into the list of edits that `Secrets.Change` takes.

use crate::{v1, v1::secret_edit::Edit};

impl From<Edit> for v1::SecretEdit {
    fn from(edit: Edit) -> Self {
        Self { edit: Some(edit) }
    }
}

impl From<v1::EditSecretRequest> for v1::ChangeSecretRequest {
    fn from(request: v1::EditSecretRequest) -> Self {
        let v1::EditSecretRequest { secret, scopes, comment, request_id, expires_ms, rotate_every_ms, etag } = request;
        let edits = [
            scopes.map(Edit::Scopes),
            comment.map(Edit::Comment),
            expires_ms.map(Edit::ExpiresMs),
            rotate_every_ms.map(Edit::RotateEveryMs),
        ];
        Self { secret, edits: edits.into_iter().flatten().map(Into::into).collect(), request_id, etag }
    }
}

impl v1::SetValuesRequest {
    /// Declares the values with these names to be plain variables.
    pub fn with_plain(mut self, plain: Vec<String>) -> v1::SetVariablesRequest {
        v1::SetVariablesRequest { request_id: std::mem::take(&mut self.request_id), write: Some(self), plain }
    }
}

impl v1::SetValueRequest {
    /// Converts this to a write to the variable `name`. The request must specify the store.
    pub fn with_plain(self, name: String) -> v1::SetVariablesRequest {
        let Self { secret, value, expect_version, allow_empty, request_id, comment, scopes, plan, etag, .. } = self;
        let v1::SecretRef { account, store, secret } = secret.unwrap_or_default();
        let values = vec![v1::NewValue {
            secret,
            value,
            expect_version,
            comment,
            scopes,
            allow_empty,
            etag,
            ..Default::default()
        }];
        v1::SetValuesRequest {
            store: Some(v1::StoreRef { account, store }),
            values,
            create: Vec::new(),
            request_id,
            plan,
            protect_shared: false,
        }
        .with_plain(vec![name])
    }
}

impl v1::EditIssuerRequest {
    /// Whether the request sets any option. A request without options can be sent as `Issuers.Create`, which works at
    /// any feature level.
    pub fn has_options(&self) -> bool {
        !self.client_secret.is_empty()
            || self.remove_client_secret
            || self.all_rules.or(self.userinfo).is_some()
            || self.redirect_uri.is_some()
            || self.identifying_claims.is_some()
            || !self.urls.is_empty()
    }
}
