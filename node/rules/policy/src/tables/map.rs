//! A map that needs little memory. One text contains all keys and values, and arrays of numbers
//! contain the entries and the index. A map with a million entries has only four allocations, so
//! dropping or sharing it does not delay mail.
//!
//! A lookup hashes the key, and probes the *slots* of the index from there until it meets a free
//! one. Each used slot has the number of an [`Entry`], which locates its key and value in the text.
//! Keys that are networks are also in a trie, which finds the longest prefix for an IP address.
//!
//! For example, the lines `anna OK` and `bob REJECT` yield the text `annaOKbobREJECT`. The second
//! entry has the number 1, the offset 6, and the lengths 3 and 6.

use std::{borrow::Cow, hash::BuildHasher, net::IpAddr};

use foldhash::quality::RandomState;
use ipnet::IpNet;
use ppsw_base::ascii;
use ppsw_mail::{AddrSpec, canonical};
use prefix_trie::joint::JointPrefixMap;

use super::line::folded;
use crate::limits;

/// Marks an unused slot.
const FREE_SLOT: u32 = u32::MAX;

/// The bits of a slot that hold the number of its entry. The others hold its [`tag`].
/// For example, the slot `0xab00_0005` refers to entry 5, whose hash has the tag `0xab`.
const NUMBER_MASK: u32 = (1 << 24) - 1;

/// The kind of keys in a map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Keys {
    /// Domains, hosts, networks or addresses. Domains are stored in their canonical form.
    #[default]
    Domains,
    /// Local parts or addresses. A local part is never treated as a domain.
    LocalParts,
}

impl Keys {
    /// Returns the form in which a key is stored and looked up. Borrowed if nothing changes.
    ///
    /// Every key is put into lower case. A domain is also converted to ASCII and loses its final
    /// dot, so `Bücher.example.` becomes `xn--bcher-kva.example`. That would corrupt a local part
    /// such as `jürgen.b.`, which is why a map must know which of the two a key without `@` is.
    pub(super) fn form(self, key: &str) -> Cow<'_, str> {
        if ascii::is_lowercase(key) && !key.ends_with('.') {
            return Cow::Borrowed(key);
        }
        self.canonicalize(key)
    }

    /// Converts a key to its stored form. This is the slow path of [`Self::form`], kept separate so
    /// that the fast path can be inlined.
    #[cold]
    fn canonicalize(self, key: &str) -> Cow<'_, str> {
        match AddrSpec::new(key).parts() {
            Some((local, domain)) => {
                Cow::Owned([&folded(local), "@", &*canonical(domain)].concat())
            }
            None if self == Self::Domains => canonical(key),
            None => folded(key),
        }
    }
}

/// Maps keys in their canonical form to values. Immutable.
#[derive(Debug, Default)]
pub(super) struct Map {
    keys: Keys,
    /// Key and value of each entry, one after the other.
    text: Box<str>,
    /// Entries in the order of the file.
    entries: Box<[Entry]>,
    /// An open-addressing hash table of entry numbers, at most half full. Its length is a power of
    /// two.
    slots: Box<[u32]>,
    /// Each map has its own random seed. Users can choose keys, and must not be able to choose ones
    /// that collide.
    hasher: RandomState,
    /// Entry numbers by network, if any key is a network.
    nets: Option<Box<JointPrefixMap<IpNet, u32>>>,
    /// Number of keys that are networks.
    net_count: usize,
    /// Whether any key begins with `*`.
    has_wildcards: bool,
}

/// The position of a key and its value in the text of a map.
#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The offset of the key. The value follows it directly.
    offset: u32,
    value_length: u32,
    line: u32,
    key_length: u16,
    /// The stored key differs from that in the file by more than upper case.
    rewritten: bool,
}

/// The key of a new entry exists already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DuplicateKey {
    /// The line of the existing entry.
    pub(super) first: u32,
    /// At least one of the two lines spells the key differently from its stored form, ignoring
    /// ASCII case.
    ///
    /// An example is `bücher.example` next to `xn--bcher-kva.example`. Earlier releases accepted
    /// such a pair, so the parser must still let the table load.
    pub(super) differs: bool,
    /// The index of the existing entry.
    number: u32,
}

/// An entry of the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryRef<'a> {
    pub(super) key: &'a str,
    pub(super) value: &'a str,
    pub(super) line: u32,
}

impl Map {
    /// Creates a builder with space for this number of entries and bytes of keys and values.
    ///
    /// The caller must not insert more than `entries` keys. The index never grows, and [`probe`]
    /// would loop forever if it were full.
    pub(super) fn builder(keys: Keys, entries: usize, bytes: usize) -> Builder {
        let slots = (entries * 2).next_power_of_two();
        Builder {
            keys,
            text: String::with_capacity(bytes),
            entries: Vec::with_capacity(entries),
            slots: vec![FREE_SLOT; slots].into(),
            hasher: RandomState::default(),
        }
    }

    /// Returns the form in which this map stores a key.
    pub(super) fn form<'k>(&self, key: &'k str) -> Cow<'k, str> {
        self.keys.form(key)
    }

    /// Finds an entry by its key, which must be in canonical form.
    pub(super) fn entry(&self, key: &str) -> Option<EntryRef<'_>> {
        if self.entries.is_empty() {
            return None;
        }
        let found = probe(&self.slots, self.hasher.hash_one(key), |number| {
            self.entry_at(number).is_some_and(|entry| entry.key == key)
        });
        match found {
            Slot::Occupied { number } => self.entry_at(number),
            Slot::Free { .. } => None,
        }
    }

    /// Finds a value by its key, which must be in canonical form.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.entry(key).map(|entry| entry.value)
    }

    /// Finds the entry with the longest prefix that contains an address.
    pub(super) fn net(&self, address: IpAddr) -> Option<EntryRef<'_>> {
        let nets = self.nets.as_ref()?;
        let (_, number) = nets.get_lpm(&IpNet::from(address.to_canonical()))?;
        self.entry_at(*number)
    }

    /// Whether every key is a network.
    pub(super) const fn is_nets(&self) -> bool {
        self.net_count == self.len()
    }

    pub(super) const fn has_wildcards(&self) -> bool {
        self.has_wildcards
    }

    pub(super) const fn has_nets(&self) -> bool {
        self.nets.is_some()
    }

    /// All entries, in the order of the file.
    pub(super) fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> {
        // Cannot overflow: the number of entries is less than `FREE_SLOT`.
        (0..self.entries.len() as u32).filter_map(|number| self.entry_at(number))
    }

    pub(super) const fn len(&self) -> usize {
        self.entries.len()
    }

    /// Memory that the map uses. The part of the networks is an estimate.
    pub(super) fn bytes(&self) -> usize {
        // A node of the trie contains a prefix, a value and two children.
        let nets = self.net_count * 64;
        self.text.len() + size_of_val(&*self.entries) + size_of_val(&*self.slots) + nets
    }

    fn entry_at(&self, number: u32) -> Option<EntryRef<'_>> {
        read_entry(&self.text, self.entries.get(number as usize)?)
    }
}

/// Builds a map.
pub(super) struct Builder {
    keys: Keys,
    text: String,
    entries: Vec<Entry>,
    slots: Box<[u32]>,
    hasher: RandomState,
}

impl Builder {
    /// Adds an entry. Returns an error if the key exists already, in any form.
    pub(super) fn insert(&mut self, key: &str, value: &str, line: u32) -> Result<(), DuplicateKey> {
        let offset = self.text.len();
        let form = self.keys.form(key);
        // The lengths are compared first because a borrowed form can differ from the key too, by
        // lacking its final dot.
        let rewritten = form.len() != key.len()
            || matches!(&form, Cow::Owned(form) if !form.eq_ignore_ascii_case(key));
        self.text.push_str(&form);
        let key = &self.text[offset..];
        let hash = self.hasher.hash_one(key);
        match probe(&self.slots, hash, |number| self.has_key(number, key)) {
            Slot::Occupied { number } => {
                let existing = self.entries.get(number as usize);
                let differs = rewritten || existing.is_some_and(|entry| entry.rewritten);
                let first = existing.map_or(0, |entry| entry.line);
                self.text.truncate(offset);
                Err(DuplicateKey { first, differs, number })
            }
            Slot::Free { index } => {
                self.text.push_str(value);
                // The casts lose nothing: see the assertions about limits below.
                self.slots[index] = tag(hash) | self.entries.len() as u32;
                self.entries.push(Entry {
                    offset: offset as u32,
                    key_length: (self.text.len() - offset - value.len()) as u16,
                    value_length: value.len() as u32,
                    line,
                    rewritten,
                });
                Ok(())
            }
        }
    }

    /// Whether the entry with this number has this key.
    fn has_key(&self, number: u32, key: &str) -> bool {
        let entry =
            self.entries.get(number as usize).and_then(|entry| read_entry(&self.text, entry));
        entry.is_some_and(|entry| entry.key == key)
    }

    /// Replaces the entry that `insert` has reported as a duplicate. A value must directly follow
    /// its key, so both are appended to the text, and the old bytes remain unused.
    pub(super) fn replace(&mut self, duplicate: DuplicateKey, value: &str, line: u32) {
        let Some(entry) = self.entries.get_mut(duplicate.number as usize) else { return };
        let key_range =
            entry.offset as usize..entry.offset as usize + usize::from(entry.key_length);
        let offset = self.text.len() as u32;
        self.text.extend_from_within(key_range);
        self.text.push_str(value);
        *entry = Entry { offset, value_length: value.len() as u32, line, ..*entry };
    }

    /// Completes the map. `parse_net` parses a key as a network.
    pub(super) fn finish(self, parse_net: impl Fn(&str) -> Option<IpNet>) -> Map {
        let map = Map {
            keys: self.keys,
            text: self.text.into(),
            entries: self.entries.into(),
            slots: self.slots,
            hasher: self.hasher,
            nets: None,
            net_count: 0,
            has_wildcards: false,
        };
        let mut trie = JointPrefixMap::new();
        let mut net_count = 0;
        for (number, entry) in (0_u32..).zip(map.entries()) {
            if let Some(net) = parse_net(entry.key) {
                trie.insert(net, number);
                net_count += 1;
            }
        }
        let has_wildcards = map.entries().any(|entry| entry.key.starts_with('*'));
        let nets = if net_count > 0 { Some(Box::new(trie)) } else { None };
        Map { nets, net_count, has_wildcards, ..map }
    }
}

fn read_entry<'a>(text: &'a str, entry: &Entry) -> Option<EntryRef<'a>> {
    let (key, rest) =
        text.get(entry.offset as usize..)?.split_at_checked(entry.key_length.into())?;
    let value = rest.get(..entry.value_length as usize)?;
    Some(EntryRef { key, value, line: entry.line })
}

/// Returns a few bits of a hash that do not choose its slot. Comparing them first means that a
/// lookup rarely reads the key of another entry.
const fn tag(hash: u64) -> u32 {
    (hash >> u32::BITS) as u32 & !NUMBER_MASK
}

/// The slot at which the search for a key ends.
enum Slot {
    /// The entry with this number has the key.
    Occupied { number: u32 },
    /// The key is missing, and belongs in the slot with this index.
    Free { index: usize },
}

/// Finds the slot of a key. The loop ends, because at least half of the slots are free.
fn probe(slots: &[u32], hash: u64, has_key: impl Fn(u32) -> bool) -> Slot {
    let mask = slots.len() - 1;
    let mut slot = hash as usize & mask;
    loop {
        let stored = slots[slot];
        if stored == FREE_SLOT {
            return Slot::Free { index: slot };
        }
        let number = stored & NUMBER_MASK;
        if stored == (tag(hash) | number) && has_key(number) {
            return Slot::Occupied { number };
        }
        slot = (slot + 1) & mask;
    }
}

// The limits ensure that offsets and lengths fit into the fields of `Entry`. Entry numbers must
// stay below `NUMBER_MASK`, or a slot with the tag `0xff` could be equal to `FREE_SLOT`.
const _: () = assert!(limits::TABLE_BYTES_MAX < u32::MAX as u64);
const _: () = assert!(limits::TABLE_ENTRIES_MAX < NUMBER_MASK as usize);
const _: () = assert!(limits::TABLE_KEY_BYTES_MAX < u16::MAX as usize);

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn map_behaves_like_a_hash_map(pairs in proptest::collection::vec(("[a-cA-C]{1,3}", "[x-zé]{0,3}"), 0..200)) {
            let bytes = pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
            let mut builder = Map::builder(Keys::Domains, pairs.len(), bytes);
            let mut model: HashMap<String, (String, u32)> = HashMap::new();
            for (line, (key, value)) in (1..).zip(&pairs) {
                let first = model.get(&key.to_lowercase()).map(|(_, line)| *line);
                let inserted = builder.insert(key, value, line);
                prop_assert_eq!(inserted.err().map(|duplicate| duplicate.first), first);
                model.entry(key.to_lowercase()).or_insert_with(|| (value.clone(), line));
            }
            let map = builder.finish(|_| None);
            prop_assert_eq!(map.len(), model.len());
            for (key, (value, line)) in &model {
                prop_assert_eq!(map.entry(key), Some(EntryRef { key, value, line: *line }));
            }
            for other in ["d", "", "aaaa"] {
                prop_assert_eq!(map.get(other), None);
            }
            let lines: Vec<u32> = map.entries().map(|entry| entry.line).collect();
            prop_assert!(lines.is_sorted(), "in the order of the file");
        }
    }

    #[test]
    fn both_forms_of_a_domain_are_the_same_key() {
        let of = |keys: Keys, key: &str| keys.form(key).into_owned();
        assert_eq!(of(Keys::Domains, "*.Bücher.example."), "*.xn--bcher-kva.example");
        assert_eq!(of(Keys::Domains, "Müller@Bücher.example"), "müller@xn--bcher-kva.example");
        assert_eq!(of(Keys::LocalParts, "jürgen.b."), "jürgen.b.", "this is no domain");
        assert_eq!(of(Keys::LocalParts, "A@Bücher.example"), "a@xn--bcher-kva.example");
        // Locked users are found by the same form.
        for user in ["Anna", "jürgen.b.", "A@Bücher.example", "a@b.example.", "É"] {
            assert_eq!(of(Keys::LocalParts, user), ppsw_mail::canonical_user(user));
        }
        let mut builder = Map::builder(Keys::Domains, 3, 100);
        builder.insert("bücher.example", "1", 1).unwrap();
        let duplicate = builder.insert("XN--BCHER-KVA.example", "2", 2).unwrap_err();
        assert_eq!((duplicate.first, duplicate.differs), (1, true));
        builder.replace(duplicate, "2", 2);
        let map = builder.finish(|_| None);
        let entry = EntryRef { key: "xn--bcher-kva.example", value: "2", line: 2 };
        assert_eq!(map.entry("xn--bcher-kva.example"), Some(entry));
    }

    #[test]
    #[ignore = "slow"]
    fn million_entries_need_little_more_than_their_text() {
        let mut builder = Map::builder(Keys::Domains, 1_000_000, 36_000_000);
        for n in 0..1_000_000 {
            let key = format!("user{n:07}");
            builder.insert(&key, &format!("{key}@store.example"), n).unwrap();
        }
        let map = builder.finish(|_| None);
        assert_eq!(map.get("user0123456"), Some("user0123456@store.example"));
        let beside = map.bytes() - map.text.len();
        assert!(beside <= 25_000_000, "{beside}");
        assert_eq!(Map::default().get("x"), None);
    }
}
