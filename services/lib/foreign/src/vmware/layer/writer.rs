//! Writes deltas for tests, because `qemu-img` cannot create them. It does read them, which keeps this writer honest.

/// The unit of a change.
pub(crate) const BLOCK: usize = 4096;
const ENTRIES: usize = 4096;

/// The index of a block, and its new content; `None` if the guest has discarded it. Later changes win.
pub(crate) type BlockChange = (usize, Option<Vec<u8>>);

fn put(file: &mut [u8], offset: usize, number: usize, width: usize) {
    file[offset..offset + width].copy_from_slice(&number.to_le_bytes()[..width]);
}

/// The descriptor of a delta of this type, `VMFSSPARSE` or `SESPARSE`.
pub(crate) fn descriptor(kind: &str, file: &str, disk_bytes: usize, id: u32, parent: (&str, u32)) -> String {
    let create_type = if kind == "SESPARSE" { "seSparse" } else { "vmfsSparse" };
    format!(
        "# Disk DescriptorFile\nversion=1\nencoding=\"UTF-8\"\nCID={id:08x}\nparentCID={:08x}\n\
         createType=\"{create_type}\"\nparentFileNameHint=\"{}\"\n# Extent description\nRW {} {kind} \"{file}\"\n",
        parent.1,
        parent.0,
        disk_bytes / 512
    )
}

/// A `vmfsSparse` file, in which each table and grain is appended at its first use.
pub(crate) fn vmfs_sparse(disk_bytes: usize, changes: &[BlockChange]) -> Vec<u8> {
    let mut tables = vec![0; (disk_bytes / 512).div_ceil(ENTRIES)];
    let mut file = vec![0; 2048 + (tables.len() * 4).next_multiple_of(512)];
    file[..4].copy_from_slice(b"COWD");
    for (offset, number) in [(4, 1), (8, 3), (12, disk_bytes / 512), (16, 1), (20, 4), (24, tables.len())] {
        put(&mut file, offset, number, 4);
    }
    for (block, data) in changes {
        let sectors = data.as_deref().unwrap_or(&[0; BLOCK]).chunks(512);
        for (sector, data) in (block * BLOCK / 512..disk_bytes / 512).zip(sectors) {
            let table = &mut tables[sector / ENTRIES];
            if *table == 0 {
                *table = file.len();
                put(&mut file, 2048 + sector / ENTRIES * 4, *table / 512, 4);
                file.resize(*table + ENTRIES * 4, 0);
            }
            let end = file.len() / 512;
            put(&mut file, *table + sector % ENTRIES * 4, end, 4);
            file.extend(data);
        }
    }
    let end = file.len() / 512;
    put(&mut file, 28, end, 4);
    file
}

/// A `SESparse` file of a disk of up to 1 GiB, whose tables and grains are numbered in the order of their first use.
pub(crate) fn se_sparse(disk_bytes: usize, changes: &[BlockChange]) -> Vec<u8> {
    let (directory, first_table) = (2, 3);
    let first_grain = first_table + disk_bytes.div_ceil(ENTRIES * BLOCK) * 64;
    let mut file = vec![0; first_grain * 512];
    let header = [(0, 0xcafe_babe), (8, 0x2_0000_0001), (16, disk_bytes / 512), (24, 8), (32, 64), (80, 1)];
    let areas = [(128, directory), (136, 1), (144, first_table), (192, first_grain), (512, 0xcafe_cafe)];
    for (offset, number) in header.into_iter().chain(areas) {
        put(&mut file, offset, number, 8);
    }
    let mut tables = Vec::new();
    for (block, data) in changes {
        let table = tables.iter().position(|used| *used == block / ENTRIES).unwrap_or_else(|| {
            tables.push(block / ENTRIES);
            tables.len() - 1
        });
        put(&mut file, directory * 512 + block / ENTRIES * 8, (1 << 60) | table, 8);
        let grain = (file.len() - first_grain * 512) / BLOCK;
        let entry = match data {
            Some(_) => (3 << 60) | ((grain & 0xfff) << 48) | (grain >> 12),
            None => (1 + block % 2) << 60,
        };
        put(&mut file, first_table * 512 + (table * ENTRIES + block % ENTRIES) * 8, entry, 8);
        file.extend(data.iter().flatten());
    }
    file
}

/// Applies changes to the content of a disk.
pub(crate) fn apply(disk: &mut [u8], changes: &[BlockChange]) {
    for (block, data) in changes {
        let target = disk.chunks_mut(BLOCK).nth(*block).expect("the block is on the disk");
        target.copy_from_slice(&data.as_deref().unwrap_or(&[0; BLOCK])[..target.len()]);
    }
}
