# `make lint` checks the protos with buf's standard rules, and the public ones for comments too.
version: v2
modules:
  - path: .
    includes: [dray]
lint:
  use: [STANDARD, COMMENTS]
  except:
    # As in Google's APIs, a call that returns one object returns the object itself (https://google.aip.dev/131).
    - RPC_RESPONSE_STANDARD_NAME
    - RPC_REQUEST_RESPONSE_UNIQUE
  ignore_only:
    # Schedulers relay users' requests to agents unchanged.
    RPC_REQUEST_STANDARD_NAME: [dray/internal]
    COMMENTS: [dray/internal]
# `make lint` also compares the protos with tests/formats/protos. That includes the internal ones, which daemons of different releases
# exchange during an upgrade.
breaking:
  use: [FILE]
