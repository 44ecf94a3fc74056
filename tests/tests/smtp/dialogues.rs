//! Runs all scripts of `tests/dialogues/`.

use std::{path::Path, sync::Mutex};

use ppsw_tests::{
    cluster::Cluster,
    dialogue::{self, Targets},
};

/// Number of scripts that run in parallel. Some wait for delays of the policy.
const AT_ONCE: usize = 40;

#[test]
fn dialogues_go_as_written() {
    let scripts = dialogue::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("dialogues")).unwrap();
    assert!(!scripts.is_empty(), "no scripts");
    let cluster = Cluster::start();
    let json = std::fs::read(cluster.dir().join("cluster.json")).unwrap();
    let targets = Targets::from_cluster(&serde_json::from_slice(&json).unwrap()).unwrap();

    let count = scripts.len();
    let scripts = Mutex::new(scripts.into_iter());
    let next = || scripts.lock().unwrap().next();
    let work = || {
        std::iter::from_fn(next)
            .filter_map(|script| dialogue::run(&script, &targets).err())
            .collect::<Vec<_>>()
    };
    let failures: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let texts: Vec<String> = failures.iter().map(ToString::to_string).collect();
    println!("{} of {count} dialogues went as written", count - texts.len());
    assert!(
        texts.is_empty(),
        "{} of {count} dialogues failed:\n\n{}",
        texts.len(),
        texts.join("\n\n")
    );
}
