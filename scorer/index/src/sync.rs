//! Everything through which the writer and the readers synchronise.
//!
//! With `--cfg kvatlas_loom`, the unit tests get loom's versions, for `writer/loom_tests.rs`.

#[cfg(all(test, kvatlas_loom))]
pub(crate) use modelled::*;
#[cfg(not(all(test, kvatlas_loom)))]
pub(crate) use real::*;

/// Loom creates every atomic again for each execution, so it needs small pages and tables.
pub(crate) const IS_LOOM: bool = cfg!(all(test, kvatlas_loom));

#[cfg(not(all(test, kvatlas_loom)))]
mod real {
    pub(crate) use std::hash::RandomState;
    pub(crate) use std::sync::OnceLock;
    pub(crate) use std::sync::atomic::{AtomicU8, AtomicU16, AtomicU32, AtomicU64, fence};

    pub(crate) use arc_swap::ArcSwap;
    pub(crate) use parking_lot::{Mutex, RwLock};

    /// Takes the place of a word whose page is missing.
    #[inline]
    pub(crate) fn spare_word<'a>() -> &'a AtomicU64 {
        static SPARE: AtomicU64 = AtomicU64::new(0);
        &SPARE
    }
}

/// Loom does not see the standard library's types, so those add no ordering here.
#[cfg(all(test, kvatlas_loom))]
mod modelled {
    use std::hash::{BuildHasherDefault, DefaultHasher};
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use loom::sync::atomic::{AtomicBool, AtomicUsize};
    use loom::sync::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};

    pub(crate) use loom::sync::atomic::{AtomicU8, AtomicU16, AtomicU32, AtomicU64, fence};

    /// Loom replays executions, so all need the same seed.
    pub(crate) type RandomState = BuildHasherDefault<DefaultHasher>;

    pub(crate) fn spare_word<'a>() -> &'a AtomicU64 {
        panic!("the writer's root lacks a set page")
    }

    /// Orders by release and acquire alone, which is weaker than the real one.
    #[derive(Debug)]
    pub(crate) struct ArcSwap<T> {
        versions: std::sync::Mutex<Vec<Arc<T>>>,
        current: AtomicUsize,
    }

    impl<T> ArcSwap<T> {
        pub(crate) fn new(value: Arc<T>) -> Self {
            Self {
                versions: vec![value].into(),
                current: AtomicUsize::new(0),
            }
        }

        pub(crate) fn load(&self) -> Arc<T> {
            let current = self.current.load(Ordering::Acquire);
            Arc::clone(&self.versions.lock().unwrap()[current])
        }

        pub(crate) fn store(&self, value: Arc<T>) {
            let next = self.versions.lock().unwrap().len();
            self.versions.lock().unwrap().push(value);
            self.current.store(next, Ordering::Release);
        }
    }

    #[derive(Debug)]
    pub(crate) struct OnceLock<T> {
        value: std::sync::OnceLock<T>,
        is_set: AtomicBool,
    }

    impl<T> OnceLock<T> {
        pub(crate) fn new() -> Self {
            Self {
                value: std::sync::OnceLock::new(),
                is_set: AtomicBool::new(false),
            }
        }

        pub(crate) fn get(&self) -> Option<&T> {
            let is_set = self.is_set.load(Ordering::Acquire);
            self.value.get().filter(|_| is_set)
        }

        pub(crate) fn set(&self, value: T) -> Result<(), T> {
            self.value.set(value)?;
            self.is_set.store(true, Ordering::Release);
            Ok(())
        }
    }

    #[derive(Debug)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            self.0.lock().unwrap()
        }
    }

    #[derive(Debug, Default)]
    pub(crate) struct RwLock<T>(loom::sync::RwLock<T>);

    impl<T> RwLock<T> {
        pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
            self.0.read().unwrap()
        }

        pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
            self.0.write().unwrap()
        }
    }
}
