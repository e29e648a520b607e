//! Lets a simulator switch off one safety rule, to show that the rule is needed.

/// Gives an enum of rules the method `is_enabled`. In tests and with the calling crate's feature `test-util`, the
/// thread-local `DISABLED` names the rule that is off. In the product, every rule is always on.
#[macro_export]
macro_rules! switchable_rules {
    ($rule:ty) => {
        #[cfg(any(test, feature = "test-util"))]
        thread_local! {
            pub static DISABLED: std::cell::Cell<Option<$rule>> = const { std::cell::Cell::new(None) };
        }

        impl $rule {
            pub(crate) fn is_enabled(self) -> bool {
                #[cfg(any(test, feature = "test-util"))]
                if DISABLED.get() == Some(self) {
                    return false;
                }
                true
            }
        }
    };
}
