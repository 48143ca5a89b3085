//! Reads lists that the API returns in pages.

use client::ClientError;
use wire::v1;

/// Fetches all pages of a list.
pub async fn fetch_all_pages<T, F>(mut page: impl FnMut(v1::Page) -> F) -> Result<Vec<T>, ClientError>
where
    F: Future<Output = Result<(Vec<T>, String), ClientError>>,
{
    let mut all = Vec::new();
    let mut token = String::new();

    loop {
        let (mut rows, next) = page(v1::Page { size: 0, token }).await?;
        all.append(&mut rows);
        if next.is_empty() {
            return Ok(all);
        }
        token = next;
    }
}
