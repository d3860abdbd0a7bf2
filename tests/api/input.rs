//! Tests how the library treats padded, lookalike and oversized input, using in-memory nodes.

use redlock_testkit::MemoryCache;
use redlocks::{
    Error, LockHandle,
    cache::ComputeError,
    kubernetes::KubernetesStore,
    mysql::MySqlStore,
    node::{Resource, ResourceSet},
    postgres::{PostgresConfig, PostgresNode},
    redis_rs::RedisNode,
};

use crate::support::{MS, Nodes, SECOND};

const MAX_NAME_BYTES: usize = 16 << 10;

#[test]
fn lookalike_key_prefix_is_rejected() {
    let build = |prefix| Nodes::new(1).builder().key_prefix(prefix).build();
    assert_eq!(
        build("app:\r").unwrap_err().to_string(),
        r#"the key prefix "app:\r" contains a carriage return (U+000D): remove it"#
    );
    for prefix in [
        " ",
        "app: ",
        "\u{feff}app:",
        "\"app:\"",
        "“app:”",
        "‘app:’",
        "'bob's:'",
        "app:\u{3000}",
        "app:\u{200b}",
        "\u{200e}app:",
        "a\u{85}b",
        "a\0",
        "app: # live",
        "app: #live",
        "shop:  #prod",
        "shop/ #prod",
        "shop #prod",
        "shop: #1",
        "shop: #",
        "team #1: #prod",
        "\"shop:\" #prod",
        "\"shop\":",
        "'shop'/",
        "\"shop\".",
        "shop #prod only.",
        "shop #2024 migration",
        "eu:\u{feff}shop:",
    ] {
        assert!(matches!(build(prefix), Err(Error::Config(_))), "{prefix:?}");
    }
}

#[test]
fn ordinary_key_prefix_is_used_unchanged() {
    let build = |prefix| Nodes::new(1).builder().key_prefix(prefix).build();
    for prefix in [
        "my app:",
        "bob's:",
        "team #1:",
        "chat #general:",
        "Acme Inc. #1:",
        "team #1 jobs/",
        "team #1.",
        "chat #general|",
        "e\u{301}:",
        "दुकान:",
        "山田\u{3000}太郎:",
        "9.41\u{202f}AM:",
        "👩\u{200d}💻",
        "PDF\u{200c}ها",
        "അവന്\u{200d}",
        "\u{200d}ه",
        "'s-Hertogenbosch:",
        "\"Heroes\" (1977):",
        "\"",
        "«app»",
    ] {
        assert_eq!(build(prefix).unwrap().key_prefix(), prefix);
    }
}

#[test]
fn text_around_url_is_named_in_the_error() {
    for (urls, remedy) in [
        ("redis://a # live", "remove the comment"),
        ("“redis://a”", "remove the quotes"),
        ("\"redis://a", "remove the quotes"),
        ("[\"redis://a\"]", "brackets"),
    ] {
        let error = redlocks::open(urls).unwrap_err().to_string();
        assert!(error.contains(remedy), "{error}");
    }
}

#[test]
fn lookalike_table_error_names_the_character() {
    let postgres = || PostgresConfig::new("postgres://app@a/shop").unwrap();
    for error in [
        PostgresNode::new(postgres().table("locks\u{200b}")).unwrap_err(),
        PostgresNode::new(postgres().schema("\u{200b}app")).unwrap_err(),
        MySqlStore::open("mysql://app@a/shop?table=\u{200b}locks").unwrap_err(),
    ] {
        let error = error.to_string().to_lowercase();
        assert!(error.contains("200b"), "{error}");
    }
}

#[test]
fn table_or_namespace_with_a_hidden_character_is_rejected() {
    for name in ["lo\u{200b}cks", "lo\u{200d}cks"] {
        for error in [
            MySqlStore::open(format!("mysql://app@a/shop?table={name}")).unwrap_err(),
            KubernetesStore::open(format!("kubernetes://{name}?server=http://a")).unwrap_err(),
        ] {
            assert!(error.to_string().contains("from a-z, 0-9"), "{error}");
        }
    }
}

#[test]
fn node_constructors_ignore_padding_and_scheme_case() {
    for template in [" U ", "\u{feff}U\r\n", "\"U\"", "'U'\r"] {
        let padded = |url| template.replace('U', url);
        RedisNode::open(padded("REDIS://a:1")).unwrap();
        PostgresNode::open(padded("POSTGRES://app@a/shop?table=locks")).unwrap();
        MySqlStore::open(padded("MYSQL://app@a/shop?table=locks")).unwrap();
        KubernetesStore::open(padded("KUBERNETES://shop?server=http://a")).unwrap();
    }
}

#[test]
fn url_list_may_use_semicolons_and_quotes() {
    for urls in [
        "redis://a:1;redis://b:2",
        "redis://a:1; redis://b:2;\r",
        "\u{feff}\"redis://a:1 redis://b:2\"\r",
        "\"redis://a:1\",\"redis://b:2\"",
        "'redis://a:1'; 'redis://b:2'",
    ] {
        let redlock = redlocks::open(urls).unwrap();
        assert!(redlock.nodes().eq(["a:1", "b:2"]), "{urls:?}: {redlock:?}");
    }
}

#[test]
fn list_in_place_of_one_url_is_explained() {
    for url in [
        "redis://:secret@a:1;redis://b:2",
        "postgres://a/shop postgres://b/shop",
    ] {
        let error = redlocks::open([url]).unwrap_err().to_string();
        assert!(error.starts_with("node 1: expected one URL"), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_name_is_rejected_by_every_recipe_before_any_request() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    let name = &"x".repeat(MAX_NAME_BYTES + 1);
    let work = async |_: LockHandle| Ok::<_, Error>(());
    for error in [
        redlock.lock(name).await.err(),
        redlock.lock_all(["a", name]).await.err(),
        redlock.semaphore(name, 2).acquire().await.err(),
        redlock.rw_lock(name).read().await.err(),
        redlock.rw_lock(name).write().await.err(),
        redlock.once(name, 1, SECOND).run(work).await.err(),
        redlock.once("a", name, SECOND).run(work).await.err(),
        redlock.once_per_tick(name, SECOND).run(work).await.err(),
        redlock.leader(name).run(async |_| ()).await.err(),
        nodes.builder().key_prefix(name).build().err(),
    ] {
        assert_exceeds_limit(error, "16384 bytes");
    }
    let cache = MemoryCache::on_tokio();
    let request = redlock.get_or_compute(&cache, name, SECOND);
    let result = request.run(async || Ok::<_, ()>(String::new())).await;
    let Err(ComputeError::Lock(error)) = result else {
        panic!("expected a lock error, got {result:?}");
    };
    assert_exceeds_limit(Some(error), "16384 bytes");
    assert_exceeds_limit(nodes.builder().owner(name).build().err(), "1 to 128");
    assert_eq!(nodes.memory(0).calls().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn oversized_set_is_rejected_before_any_request() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    let names = |count, width| (0..count).map(move |index: usize| format!("{index:width$}"));
    let too_many = redlock.lock_all(names(5001, 1));
    assert_exceeds_limit(too_many.await.err(), "5000 names");
    let too_large = redlock.lock_all(names(65, MAX_NAME_BYTES));
    assert_exceeds_limit(too_large.await.err(), "1048576 bytes");
    let prefixed = nodes.builder().key_prefix("p".repeat(1024)).build();
    let too_large = prefixed.unwrap().lock_all(names(1024, 1));
    assert_exceeds_limit(too_large.await.err(), "1048576 bytes");
    let endless = redlock.lock_all(names(usize::MAX, 1));
    assert_exceeds_limit(endless.await.err(), "5000 names");
    assert_eq!(nodes.memory(0).calls().total(), 0);

    let duplicates = redlock.lock_all(vec!["a"; 20_000]);
    assert!(duplicates.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn messages_abbreviate_long_names_and_large_sets() {
    let nodes = Nodes::new(1);
    let long = vec!["é".repeat(MAX_NAME_BYTES / 2)];
    let many: Vec<_> = (0..1000).map(|index| index.to_string()).collect();
    for (names, note) in [(long, "é\"… (16384 bytes)"), (many, "} and 984 more")] {
        let _guard = nodes.redlock().lock_all(&names).await.unwrap();
        let error = nodes.redlock().lock_all(&names).timeout(MS).await;
        let error = error.unwrap_err().to_string();
        assert!(error.len() < 1000 && error.contains(note), "{error:.1000}");

        // `Display` is used to build keys, so it must stay complete.
        let set = ResourceSet::new(names.iter().map(|name| Resource::new(name).unwrap()));
        assert_eq!(set.unwrap().first().to_string(), names[0]);
    }
}

#[track_caller]
fn assert_exceeds_limit(error: Option<Error>, limit: &str) {
    let error = error.expect("the input was accepted");
    assert!(matches!(error, Error::Config(_)), "{error}");
    let error = error.to_string();
    assert!(error.len() < 500 && error.contains(limit), "{error:.500}");
}
