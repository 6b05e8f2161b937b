//! Returns free heap memory to the kernel.
//!
//! By itself, glibc only shrinks the end of a heap, so a daemon would keep the memory of its largest burst of work. Source: `malloc_trim(3)`.

/// Releases the free pages of all heaps. The time is linear in the number of free blocks of a page or more.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no safe wrapper of this function exists")]
pub fn trim() {
    // SAFETY: The function takes no pointer, locks each heap, and only affects free memory.
    unsafe { nix::libc::malloc_trim(0) };
}

/// Other C libraries lack the function.
#[cfg(not(target_env = "gnu"))]
pub fn trim() {}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use std::{fs, hint::black_box};

    fn resident_kib() -> usize {
        let status = fs::read_to_string("/proc/self/smaps_rollup").unwrap();
        status.split_once("Anonymous:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
    }

    #[test]
    fn free_pages_between_live_blocks_are_released() {
        let mut blocks: Vec<Vec<u8>> = (0..1024).map(|_| black_box(vec![1; 32 << 10])).collect();
        let mut keep = (0..).map(|index| index % 32 == 31);
        blocks.retain(|_| keep.next().unwrap());
        let before = resident_kib();

        super::trim();

        assert!(resident_kib() + (24 << 10) < before);
        assert!(blocks.iter().flatten().all(|byte| *byte == 1));
    }
}
