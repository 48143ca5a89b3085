//! Sorted lists and searches use caches, which must give the same results as the records.

use client::Client;
use wire::v1;

use crate::{
    harness::{ACCOUNT, Fixture, change, create, create_store, delete, item, set, store, with_store},
    http::Rest,
    rest::{names, set_up_store},
};

async fn comment(client: &Client, name: &str, text: &str) {
    client.change_secret(change(name, v1::secret_edit::Edit::Comment(text.into()))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sorted_list_follows_writes_between_its_pages() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let (_, secrets) = set_up_store(&node).await;
    let (client, rest) = (node.operator(), Rest::operator(&fixture, &node));

    // With fewer secrets, any change would make the node sort them anew.
    let mut expected: Vec<_> =
        (0..90).map(|number| (format!("kept {:02}", number * 7 % 90), format!("S{number}"))).collect();
    let put = |(comment, name): &(String, String)| v1::SecretPut { comment: Some(comment.clone()), ..item(name, "v") };
    client.write_secrets(create(expected.iter().map(put).collect())).await.unwrap();

    let check = async |expected: &[(String, String)]| {
        let mut kept: Vec<_> = expected.iter().filter(|(comment, _)| comment.contains("kept")).collect();
        kept.sort();
        for direction in ["asc", "desc"] {
            for page in [2, 1] {
                let query = format!("?order=comment&search=kept&direction={direction}&per_page=50&page={page}");
                let response = rest.get(&format!("{secrets}{query}")).await;
                let wanted = kept.iter().skip((page - 1) * 50).take(50).map(|(_, name)| name.as_str());
                assert_eq!(names(&response), Vec::from_iter(wanted), "{query}");
                assert_eq!(response.body["result_info"]["total_count"], kept.len(), "{query}");
            }
            kept.reverse();
        }
    };
    check(&expected).await;

    for (index, text) in [(3, "kept 00"), (4, "kept zz"), (5, "left out"), (5, "kept 45")] {
        expected[index].0 = text.to_owned();
        comment(&client, &expected[index].1, text).await;
        check(&expected).await;
    }

    expected.push(("kept 50".to_owned(), "NEW".to_owned()));
    client.write_secrets(create(vec![put(&expected[90])])).await.unwrap();
    client.write_secrets(delete(&[&expected.remove(0).1], false)).await.unwrap();
    client.write_secrets(set("S9", "another value")).await.unwrap();
    check(&expected).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_of_an_account_follows_its_secrets_and_stores() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(["A", "B_SHOP", "C"].map(|name| item(name, "v")).into())).await.unwrap();

    let search = async |text: &str, skip| {
        let filter = Some(v1::SecretFilter { search: text.into(), unused_for_ms: None });
        let request = v1::BrowseSecretsRequest { store: store(""), filter, skip, take: 2, ..Default::default() };
        let reply = client.browse_secrets(request).await.unwrap();
        let names: Vec<_> = reply.secrets.iter().map(|secret| secret.name.as_str()).collect();
        format!("{} of {}", names.join(" "), reply.total)
    };
    assert_eq!(search("shop", 0).await, "B_SHOP of 1");
    assert_eq!(search("shop\u{1}", 0).await, " of 0");

    comment(&client, "C", "of the\nShop").await;
    assert_eq!(search("SHOP", 0).await, "B_SHOP C of 2");

    create_store(&client, "another").await;
    let in_another = v1::WriteSecretsRequest { store: store("another"), ..create(vec![item("Z_SHOP", "v")]) };
    client.write_secrets(in_another).await.unwrap();
    assert_eq!([search("shop", 0).await, search("shop", 2).await], ["Z_SHOP B_SHOP of 3", "C of 3"]);

    client.write_secrets(delete(&["B_SHOP"], false)).await.unwrap();
    assert_eq!(search("shop", 0).await, "Z_SHOP C of 2");

    let another = Some(v1::StoreRef { account: ACCOUNT.into(), store: "another".into() });
    client.delete_store(v1::DeleteStoreRequest { store: another, force: true, ..Default::default() }).await.unwrap();
    assert_eq!([search("shop", 0).await, search("", 0).await], ["C of 1", "A C of 2"]);
    node.stop().await;
}
