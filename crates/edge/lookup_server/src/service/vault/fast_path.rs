//! Serves Vault's reads of one value without the HTTP server, as `plain_get.rs` does for native reads.

use std::io::Write;

use http::Method;
use lookup::ProvenPeer;

use super::{
    Login, Route, VaultApi,
    request::{Headers, check_headers},
};
use crate::service::{
    credential::Credential,
    plain_get::{PlainGet, PlainResponder},
};

impl Headers for PlainGet<'_> {
    fn find(&self, name: &'static str) -> Option<&[u8]> {
        self.header(name)
    }
}

impl PlainResponder for VaultApi {
    fn write_response(
        &self,
        request: &PlainGet<'_>,
        on_success: &dyn Fn(Option<&[u8]>),
        connection: &ProvenPeer,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        check_headers(request).ok()?;
        let Ok(Route::Kv(read)) = Route::parse(&Method::GET, &request.target.parse().ok()?) else { return None };

        let login = Login::from_headers(request);
        let credential = request.add_marks(Credential::from_authorization(connection.clone(), b""));
        let (_, text) = self.try_read(credential, &login, &read)?;
        on_success(Some(login.secret.as_bytes()));

        out.extend_from_slice(b"HTTP/1.1 200 OK\r\n");
        self.service.finish_head(out, "application/json", text.len())?;
        out.write_all(text.as_bytes()).ok()
    }
}
