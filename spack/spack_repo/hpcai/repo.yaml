repo:
  namespace: hpcai
  api: v2.0
