# The names of this package. core/front.py imports each at its first use.

from hpcai.registry.changes import attest as attest
from hpcai.registry.changes import collect as collect
from hpcai.registry.changes import promote as promote
from hpcai.registry.changes import register as register
from hpcai.registry.changes import require as require
from hpcai.registry.changes import rollback as rollback
from hpcai.registry.changes import set_policy as set_policy
from hpcai.registry.folder import Registry as Registry
from hpcai.registry.policy import Policy as Policy
from hpcai.registry.reproducing import reproduce as reproduce
from hpcai.registry.state import RegisteredModel as RegisteredModel
from hpcai.registry.state import State as State
from hpcai.registry.state import Version as Version
from hpcai.registry.verifying import verified as verified
