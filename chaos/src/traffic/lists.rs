//! The mailing lists of the cluster, and the people around them.
//!
//! Each address has the form `rNUMBER.…`, and no number occurs twice, so that a sink can tell the
//! item. None is at the sink that refuses mailboxes, because bounces would change the lists.

pub(crate) const DOMAIN: &str = "lists.example";
pub(crate) const MANAGER: &str = "r200.manager@d2.example";
pub(crate) const MODERATOR: &str = "r201.moderator@d1.example";
/// The `From` of all posts, which gets the letters about rejections.
pub(crate) const AUTHOR: &str = "r202.author@d1.example";

#[derive(Clone, Copy, Debug)]
pub(crate) struct List {
    pub(crate) name: &'static str,
    pub(crate) members: &'static [&'static str],
    footer: &'static str,
    /// The other lines of its table `settings`.
    settings: &'static str,
}

/// The lists to which everybody may post.
pub(crate) const OPEN: [List; 3] = [
    List {
        name: "news",
        members: &["r100.news@d1.example", "r101.news@d2.example", "r102.news@d3.example"],
        footer: "This is the list news.",
        settings: "prefix: [news]\n",
    },
    List {
        name: "talk",
        members: &["r110.talk@d4.example", "r111.talk@d1.example"],
        footer: "",
        settings: "",
    },
    List { name: "notes", members: &["r120.notes@d2.example"], footer: "Notes.", settings: "" },
];

pub(crate) const MODERATED: List = List {
    name: "board",
    members: &["r130.board@d1.example", "r131.board@d4.example"],
    footer: "A moderator has approved this.",
    // The moderator answers each notice, and reads no summaries.
    settings: "posting: moderated\nprefix: [board]\nnotices: each\n",
};

pub(crate) const ALL: [List; 4] = [OPEN[0], OPEN[1], OPEN[2], MODERATED];

impl List {
    /// The address for posts, or with a suffix such as `-request`.
    pub(crate) fn address(&self, suffix: &str) -> String {
        format!("{}{suffix}@{DOMAIN}", self.name)
    }

    /// Returns the text that the list appends to a post.
    pub(crate) fn ending(&self) -> String {
        match self.footer {
            "" => String::new(),
            footer => format!("\r\n{footer}\r\n"),
        }
    }

    /// Names and contents of its tables.
    pub(crate) fn tables(&self) -> [(&'static str, String); 4] {
        let footer = match self.footer {
            "" => String::new(),
            footer => format!("footer: {footer}\n"),
        };
        [
            ("members", self.members.join("\n") + "\n"),
            ("managers", format!("{MANAGER}\n")),
            ("moderators", format!("{MODERATOR}\n")),
            ("settings", footer + self.settings),
        ]
    }
}
