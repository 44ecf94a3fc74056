//! Makes doc comments available at run time.

/// Doc comments of a struct and its fields, line by line.
pub(super) trait Documented {
    const ABOUT: &'static str;
    /// Name and text of each field, in declaration order.
    const FIELDS: &'static [(&'static str, &'static str)];
}

/// Defines a struct unchanged, and implements [`Documented`] for it.
macro_rules! documented {
    (
        $(#[$($attribute:tt)+])+
        $visibility:vis struct $name:ident {
            $($(#[$($field_attribute:tt)+])+ $field_visibility:vis $field:ident: $type:ty,)+
        }
    ) => {
        $(#[$($attribute)+])+
        $visibility struct $name {
            $($(#[$($field_attribute)+])+ $field_visibility $field: $type,)+
        }

        impl $crate::documented::Documented for $name {
            const ABOUT: &'static str = concat!($(documented!(@ $($attribute)+)),+);
            const FIELDS: &'static [(&'static str, &'static str)] =
                &[$((stringify!($field), concat!($(documented!(@ $($field_attribute)+)),+))),+];
        }
    };
    // The internal `@` rules turn one attribute into text. A doc comment yields its line, and any
    // other attribute yields nothing.
    (@ doc = $line:literal) => {
        concat!($line, "\n")
    };
    (@ $($other:tt)+) => {
        ""
    };
}
