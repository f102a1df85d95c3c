! grid.c in Fortran, without its failures. MPI's wheels have no Fortran bindings, so it calls MPI through bindings.c.
program grid
  use, intrinsic :: iso_c_binding
  use, intrinsic :: ieee_arithmetic
  use hpcai
  implicit none
  interface
    subroutine start_mpi() bind(c)
    end subroutine
    subroutine end_mpi() bind(c)
    end subroutine
    subroutine rank_and_size(comm, rank, size) bind(c)
      import
      integer(c_int) :: comm, rank, size
    end subroutine
  end interface
  integer, parameter :: rows = 6, columns = 4
  type(hpcai_solver) :: solver
  real(c_double), allocatable, target :: u(:, :)
  real(c_float), allocatable, target :: f(:, :)
  integer(c_int64_t), target :: counts(2)
  integer(c_int32_t), target :: order(1)
  integer :: comm, rank, ranks, first, n, i, j, command, status, own
  real(c_double) :: reward

  call start_mpi()
  call hpcai_connect(solver, comm)
  call rank_and_size(comm, rank, ranks)
  first = rows * rank / ranks
  n = rows * (rank + 1) / ranks - first
  allocate(u(0:n + 1, 0:columns + 1), f(n, -1:columns + 2))
  u = -1
  counts = [0, solver%group]
  status = HPCAI_RUNNING
  reward = rank + 1d0
  if (command_argument_count() > 0) call hpcai_array(solver, "u", HPCAI_OBSERVATION, u(1:n, 1:columns))
  call hpcai_array(solver, "u", HPCAI_OBSERVATION, u, shape=[rows, columns], start=[first + 1, 1], halo=[1, 1])
  call hpcai_array(solver, "counts", HPCAI_OBSERVATION, counts)
  call hpcai_array(solver, "f", HPCAI_ACTION, f, shape=[rows, columns], start=[first + 1, 1], halo=[0, 2])
  call hpcai_array(solver, "order", HPCAI_ACTION, order)
  do
    command = hpcai_exchange(solver, reward, status)
    if (command == HPCAI_STOP) exit
    own = 0
    if (command == HPCAI_RESET) then
      do concurrent (i = 1:n, j = 1:columns)
        u(i, j) = solver%seed + 10d0 * (first + i - 1) + j - 1
      end do
      counts(1) = 0
    else
      u(1:n, 1:columns) = u(1:n, 1:columns) + f(:, 1:columns)
      counts(1) = counts(1) + 1
      if (rank == ranks - 1) own = order(1)
      reward = merge(ieee_value(0d0, ieee_quiet_nan), rank + 1d0, own == 9)
    end if
    if (own == 4) u(n, columns) = ieee_value(0d0, ieee_quiet_nan)
    status = merge(own, HPCAI_RUNNING, own <= HPCAI_DIVERGED)
  end do
  call end_mpi()
end program
