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
        $visible:vis struct $name:ident {
            $($(#[$($of_field:tt)+])+ $field_visible:vis $field:ident: $type:ty,)+
        }
    ) => {
        $(#[$($attribute)+])+
        $visible struct $name {
            $($(#[$($of_field)+])+ $field_visible $field: $type,)+
        }

        impl $crate::documented::Documented for $name {
            const ABOUT: &'static str = concat!($(documented!(@ $($attribute)+)),+);
            const FIELDS: &'static [(&'static str, &'static str)] =
                &[$((stringify!($field), concat!($(documented!(@ $($of_field)+)),+))),+];
        }
    };
    (@ doc = $line:literal) => {
        concat!($line, "\n")
    };
    (@ $($other:tt)+) => {
        ""
    };
}
