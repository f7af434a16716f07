//! The system's memory allocator.

/// Returns the free pages of the heap to the operating system. glibc otherwise keeps them for the
/// thread that allocated them. Does nothing with other C libraries.
#[allow(unsafe_code)]
pub fn release_free_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: This is the signature in `malloc.h`, and the function has no preconditions.
        unsafe extern "C" {
            safe fn malloc_trim(padding: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}
