#![no_main]

libfuzzer_sys::fuzz_target!(init: dray_fuzz::write_seeds(dray_fuzz::pre_restore::seeds()), |input: &[u8]| {
    let _ = dray_fuzz::pre_restore::run(input);
});
