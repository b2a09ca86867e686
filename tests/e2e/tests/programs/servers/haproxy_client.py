import http.client, itertools, os, sys
web = http.client.HTTPConnection(sys.argv[1], 8080)
web.connect()
web.auto_open = False
for count in itertools.takewhile(lambda _: not os.path.exists('/tmp/stop'), itertools.count(2)):
    web.request('GET', '/')
    assert int(web.getresponse().read()) == count
print(count, 'requests')
