//! Enums whose list of variants cannot miss one.

/// Defines an enum without fields, and its constant `ALL`.
#[macro_export]
macro_rules! listed_enum {
    ($(#[$about:meta])* $vis:vis enum $name:ident { $($(#[$doc:meta])* $variant:ident $(= $number:expr)?,)+ }) => {
        $(#[$about])*
        $vis enum $name { $($(#[$doc])* $variant $(= $number)?,)+ }

        impl $name {
            /// Every variant, in the order of the definition.
            $vis const ALL: [$name; [$($name::$variant),+].len()] = [$($name::$variant),+];
        }
    };
}
