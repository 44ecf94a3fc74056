//! Checks that the formats of released versions stay: the number and type of each field, the
//! numbers of enums, and the calls of services.

use std::collections::BTreeSet;

const PROTOS: [&str; 10] = [
    include_str!("../proto/certificates.proto"),
    include_str!("../proto/control.proto"),
    include_str!("../proto/credentials.proto"),
    include_str!("../proto/flow.proto"),
    include_str!("../proto/https.proto"),
    include_str!("../proto/journal.proto"),
    include_str!("../proto/mail_log.proto"),
    include_str!("../proto/queue.proto"),
    include_str!("../proto/raft.proto"),
    include_str!("../proto/secrets.proto"),
];

/// Returns one line for each field, enum value and call, such as `a.v1.M 3 repeated string`. Names
/// of fields are not part of the format.
fn wire_signatures(proto: &str) -> BTreeSet<String> {
    let mut signatures = BTreeSet::new();
    let mut package = "";
    // The blocks that are open, such as `Command` and `oneof`.
    let mut blocks: Vec<&str> = Vec::new();
    let code: Vec<&str> = proto.lines().filter_map(|line| line.split("//").next()).collect();
    let code = code.join(" ");
    for statement in code.split_inclusive(['{', '}', ';']) {
        let words: Vec<&str> =
            statement.trim_end_matches(['{', '}', ';']).split_whitespace().collect();
        let path = format!("{package}.{}", blocks.join("."));
        match words[..] {
            ["package", name] => package = name,
            ["message" | "enum" | "service" | "extend", name] => blocks.push(name),
            ["oneof", _] => blocks.push("oneof"),
            ["rpc", ref call @ ..] => {
                signatures.insert(format!("{path} {}", call.join(" ")));
                if statement.ends_with('{') {
                    blocks.push("rpc");
                }
            }
            ["option", ..] => {}
            // This is a field (`TYPE name = 3`), or an enum value, which has no type.
            [ref kind @ .., _, "=", number] if !blocks.is_empty() => {
                // `oneof` and `optional` do not change how a field is written.
                let path = path.replace(".oneof", "");
                let kind = kind.join(" ").replace("optional ", "");
                signatures.insert(format!("{path} {number} {kind}").trim_end().to_owned());
            }
            _ => {}
        }
        if statement.ends_with('}') {
            blocks.pop();
        }
    }
    assert!(blocks.is_empty(), "{blocks:?}");
    signatures
}

#[test]
fn formats_of_released_versions_stay() {
    let current: BTreeSet<String> =
        PROTOS.iter().flat_map(|proto| wire_signatures(proto)).collect();
    // Each file lists the signatures that one release has added.
    let released = concat!(
        include_str!("released/14aef74.txt"),
        include_str!("released/c164cd4.txt"),
        include_str!("released/1d28998.txt"),
        include_str!("released/1e653c0c.txt"),
        include_str!("released/4775ba52.txt"),
        include_str!("released/5cde8d76.txt")
    );
    assert!(released.lines().count() > 500);
    let missing: Vec<&str> = released.lines().filter(|line| !current.contains(*line)).collect();
    assert!(
        missing.is_empty(),
        "released versions have these, but this one has not:\n{}",
        missing.join("\n")
    );
}

#[test]
fn fields_and_calls_are_found() {
    let proto = "package a.v1;\nmessage M { // a comment\n  oneof kind {\n    repeated string x = 3;\n  }\n}\n\
                 enum E {\n  ZERO = 0;\n}\nservice S {\n  rpc Get(M) returns (stream M);\n}\n";
    let expected = ["a.v1.E 0", "a.v1.M 3 repeated string", "a.v1.S Get(M) returns (stream M)"];
    assert_eq!(wire_signatures(proto), expected.map(str::to_owned).into());
}
