with socket.create_server(('127.0.0.1', 1790)) as listener:
    key = struct.pack('H2x4s122xH4x80s', socket.AF_INET, bytes([127, 0, 0, 1]), 6, b'secret')
    listener.setsockopt(socket.IPPROTO_TCP, 14, key)
    pause('blocked')
pause('closed')
