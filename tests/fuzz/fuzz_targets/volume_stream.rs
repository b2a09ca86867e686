#![no_main]

libfuzzer_sys::fuzz_target!(init: dray_fuzz::write_seeds(dray_fuzz::volume_stream::seeds()), |input: &[u8]| {
    let _ = dray_fuzz::volume_stream::run(input);
});
