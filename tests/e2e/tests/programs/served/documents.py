"""Four clients insert documents and count them until /tmp/stop exists. Nothing is retried. Then checks the data."""
import concurrent.futures, itertools, os, sys
import pymongo

client = pymongo.MongoClient(sys.argv[1], retryWrites=False, retryReads=False, journal=True)
shop = client.shop


def write(writer):
    for number in itertools.count():
        if os.path.exists("/tmp/stop"):
            return number
        shop.orders.insert_one({"writer": writer, "number": number, "text": str(number) * 50})
        shop.totals.update_one({"_id": writer}, {"$inc": {"orders": 1}}, upsert=True)


counts = list(concurrent.futures.ThreadPoolExecutor(4).map(write, range(4)))
for writer, count in enumerate(counts):
    orders = [(order["number"], order["text"]) for order in shop.orders.find({"writer": writer})]
    assert sorted(orders) == [(number, str(number) * 50) for number in range(count)]
    assert shop.totals.find_one(writer)["orders"] == count > 0
assert shop.validate_collection("orders", full=True)["valid"]
print(sum(counts), "documents")
