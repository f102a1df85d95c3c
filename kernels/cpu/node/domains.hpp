// The NUMA domains of a node's ranks, as hpcai/comm/base/domains.py finds them.
#pragma once
#include <numeric>
#include <vector>

namespace hpcai::cpu {

using Ranks = std::vector<int>;

struct Domains {
    // One domain.
    explicit Domains(int size) : of(size), order(size) {
        std::iota(order.begin(), order.end(), 0);
        ranks.push_back(order);
    }

    // Each rank must be in exactly one list.
    explicit Domains(const std::vector<Ranks>& lists) : ranks(lists) {
        for (const Ranks& list : lists) order.insert(order.end(), list.begin(), list.end());
        of.resize(order.size());
        for (int domain = 0; domain < count(); ++domain)
            for (const int rank : ranks[domain]) of[rank] = domain;
    }

    int count() const { return int(ranks.size()); }

    std::vector<Ranks> ranks;  // of each domain
    std::vector<int> of;       // the domain of each rank
    Ranks order;               // of every fold: domain by domain
};

}  // namespace hpcai::cpu
